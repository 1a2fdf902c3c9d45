"""Diagnostics: the data for all checks of the doctor, collected once from all ranks."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from hpctrain.comm.communicator import Communicator
from hpctrain.comm.connect import mpi_load_error
from hpctrain.comm.gloo.communicator import GLOO
from hpctrain.doctor.mpi_probe import FoundMpi, has_fabric, probe_mpi
from hpctrain.errors import CommunicationError, EnvironmentProblem, SettingsError
from hpctrain.launch.connection import connect_ranks, needs_torch
from hpctrain.launch.environment import (
    Launcher,
    PreparedEnvironment,
    chosen_library,
    detect_launcher,
    notes_on_override,
    prepare,
    recorded,
    root_may_run,
)
from hpctrain.launch.environment_json import package_versions
from hpctrain.launch.host import Host, gather_hosts, look_at_host
from hpctrain.launch.mismatch import can_start

_SECONDS_TO_MEET = 120.0


@dataclass(frozen=True)
class Diagnostics:
    """The launcher, the software and the nodes of the job. The checks are functions of it."""

    launcher: Launcher
    preparation: PreparedEnvironment
    variables: Mapping[str, str]  # relevant environment variables set by the user
    packages: Mapping[str, str]  # version of each installed package
    mpi: FoundMpi
    hosts: tuple[Host, ...]  # the node of each rank that this one can talk to
    root_may_run: bool
    has_fabric: bool = False  # whether this node has a network adapter that is faster without TCP
    override_problem: str = ""  # what is wrong with HPCTRAIN_LAUNCHER
    network_without_plugin: str = ""  # of NCCL, on the node of rank 0
    by_torch: bool = False  # whether torch.distributed connects the ranks, instead of MPI
    connect_problem: str = ""  # why the attempt to connect has failed

    @property
    def world_size(self) -> int:
        """Number of connected ranks."""
        return len(self.hosts)


def collect_diagnostics(joined: Communicator | None = None) -> Diagnostics:
    """All ranks must call it, with their communicator if they have one. Problems that the checks report don't raise."""
    launcher, variables, may_run = detect_launcher(), recorded(), root_may_run()
    preparation = prepare(launcher)
    packages = package_versions()
    mpi = probe_mpi() if "mpi4py" in packages else FoundMpi(error="mpi4py is not installed")
    if launcher.needs_mpi and launcher.name != "torchrun" and chosen_library() != "torch" and not mpi.error:
        # The probe is a new process. A rank has loaded more libraries, with which MPI may clash.
        mpi = FoundMpi(error=error) if (error := mpi_load_error()) else mpi
    by_torch, connect_problem = needs_torch(launcher), ""
    hosts: tuple[Host, ...] = ()
    # Some libraries end the process if the launcher of another library started it, or if they cannot start without a
    # launcher.
    if joined or by_torch or not launcher.needs_mpi or (not mpi.error and can_start(launcher, mpi.library)):
        try:
            comm = joined or connect_ranks(launcher, preparation.crowded, _SECONDS_TO_MEET if by_torch else 0.0)
        except (EnvironmentProblem, CommunicationError) as problem:
            connect_problem = str(problem)
        else:
            hosts = tuple(gather_hosts(comm, launcher))
            by_torch = by_torch or comm.library.startswith(GLOO)
            if not joined:
                comm.close()
    hosts = hosts or (look_at_host(),)
    try:
        override_problem = "".join(notes_on_override())
    except SettingsError as error:
        override_problem = str(error)
    is_needed = launcher.rank == 0 and hosts[0].gpus
    network = network_without_plugin(variables.get("NCCL_NET_PLUGIN", "")) if is_needed else ""
    return Diagnostics(
        launcher,
        preparation,
        variables,
        packages,
        mpi,
        hosts,
        may_run,
        has_fabric(),
        override_problem,
        network,
        by_torch,
        connect_problem,
    )


def network_without_plugin(chosen: str, root: Path = Path("/sys/class")) -> str:
    """A network of this node that NCCL and RCCL reach only through their plugin for libfabric, if none can be loaded.

    They would silently use TCP. Empty if there is no such network. `chosen` is NCCL_NET_PLUGIN.
    """
    drivers = {driver.resolve().name for driver in root.glob("infiniband/*/device/driver")}
    network = "Slingshot" if any(root.glob("cxi/*")) else "EFA" if "efa" in drivers else ""
    plugins = chosen.split(",") if chosen else []
    endings = [f"-{plugin}" for plugin in plugins] or [""]
    names = plugins + [f"lib{library}-net{ending}.so" for library in ("nccl", "rccl") for ending in endings]
    return network if network and not any(map(_can_load, names)) else ""


def _can_load(name: str) -> bool:
    """In a child process, because a plugin brings its own libfabric and GPU runtime."""
    command = [sys.executable, "-c", "import ctypes, sys; ctypes.CDLL(sys.argv[1])", name]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0
