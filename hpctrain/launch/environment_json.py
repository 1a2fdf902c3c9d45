"""Contents of environment.json: versions, nodes, GPUs and the command of a run."""

from __future__ import annotations

import platform
import sys
from dataclasses import asdict
from functools import cache
from importlib import metadata
from typing import Any

from hpctrain.base.url import without_credentials
from hpctrain.comm.communicator import Communicator
from hpctrain.launch.cores import usable_cores
from hpctrain.launch.environment import Launcher, recorded
from hpctrain.launch.git_state import git_state
from hpctrain.launch.host import by_node, gather_hosts
from hpctrain.version import __version__

_PACKAGES = (
    "numpy",
    "mpi4py",
    "torch",
    "cupy",  # as built for ROCm
    "cupy-cuda12x",
    "cupy-cuda13x",
    "pydantic",
    "safetensors",
    "rich",
    "threadpoolctl",
    "pyarrow",
    "h5py",
    "fsspec",
)


def environment_facts(comm: Communicator, launcher: Launcher) -> dict[str, Any]:
    """Versions, MPI, nodes and ranks, GPUs, git and the command line, ready for JSON; complete on rank 0. All ranks."""
    hosts = gather_hosts(comm, launcher, root=0)
    return {
        "hpctrain": __version__,
        "python": platform.python_version(),
        "packages": package_versions() if comm.rank == 0 else None,
        "mpi": comm.library,
        "launcher": launcher.name,
        "world_size": comm.size,
        "nodes": [asdict(host) | {"ranks": ranks} for host, ranks in by_node(hosts)],
        "cores_per_rank": min(comm.gather_objects(len(usable_cores()))),  # a launcher may bind ranks to few cores
        "platform": platform.platform(),
        "git": git_state() if comm.rank == 0 else None,  # only rank 0 writes these facts
        "command": [without_credentials(argument) for argument in sys.orig_argv],
        "variables": recorded(),
    }


@cache
def package_versions() -> dict[str, str]:
    """Versions of the packages that matter, of those that are installed. None of them is imported."""
    versions = {}
    for name in _PACKAGES:
        try:
            versions[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            continue
    return versions
