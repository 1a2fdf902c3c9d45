"""Hardware of nodes: processor, memory, GPUs, network. That of this node, and of the nodes of all ranks."""

from __future__ import annotations

import os
import platform
import re
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from hpctrain.comm.communicator import Communicator
from hpctrain.comm.host_addresses import boot_id
from hpctrain.launch.cores import cores_of_node, cores_together, usable_cores
from hpctrain.launch.environment import Launcher

# Commands that list GPUs, and the names in their output. The structure of AMD's JSON differs between versions.
_GPU_QUERIES = {
    "nvidia-smi --query-gpu=name --format=csv,noheader": r"\S.*",
    "amd-smi static --asic --json": r'"market_name":\s*"([^"]*)"',
    "rocm-smi --showproductname --json": r'"Card [Ss]eries":\s*"([^"]*)"',
}


@dataclass(frozen=True)
class Host:
    """One node, as a process on it sees it."""

    name: str
    cpu: str  # model, e.g. "AMD EPYC 7763 64-Core Processor"
    cores: int  # number of cores that all ranks here may use together
    memory_bytes: int
    shared_memory_bytes: int  # free in /dev/shm; 0 where there is none
    gpus: tuple[str, ...]  # names
    links: dict[str, int]  # speed of active network interfaces in Mbit/s, without loopback
    boot: str = ""  # boot id of its kernel: the same for nodes that are containers on one machine
    bfloat16: str = ""  # see `bfloat16_instructions`


def look_at_host() -> Host:
    """The node of this process. Asks for its GPUs, which may take a second: one rank a node is enough."""
    return Host(
        name=platform.node(),
        cpu=cpu_model(),
        cores=cores_of_node(),
        memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        shared_memory_bytes=shutil.disk_usage("/dev/shm").free if Path("/dev/shm").is_dir() else 0,
        gpus=gpu_names(),
        links=link_speeds(),
        boot=boot_id(),
        bfloat16=bfloat16_instructions(),
    )


def gather_hosts(comm: Communicator, launcher: Launcher, root: int | None = None) -> list[Host]:
    """The node of every rank, in rank order; the first rank of each node looks at it. All ranks.

    A node has the cores of the launcher, which may leave some idle. But those of the ranks count if they are more, or
    too few for the ranks; and under srun, whose process may also use the cores of other jobs.
    With `root` 0, the other ranks get an empty list.
    """
    places = comm.gather_objects((platform.node(), usable_cores()), root)
    names = [name for name, _ in places]
    firsts = {name: rank for rank, name in reversed([*enumerate(names)])}
    lookers = sum(1 << rank for rank in firsts.values())  # a bit for each rank
    if root is not None:
        lookers = comm.gather_objects(lookers)[root]
    seen = comm.gather_objects(look_at_host() if lookers >> comm.rank & 1 else None, root)
    affinities: dict[str, list[frozenset[int]]] = {}
    for name, own in places:
        affinities.setdefault(name, []).append(own)
    hosts = {}
    for host in filter(None, seen):
        together = cores_together(affinities[host.name])
        is_decisive = launcher.name == "srun" or together < len(affinities[host.name]) or together > host.cores
        hosts[host.name] = replace(host, cores=together) if is_decisive else host
    return [hosts[name] for name in names]


def by_node(hosts: Sequence[Host]) -> list[tuple[Host, list[int]]]:
    """Every node once, with its ranks; `hosts` is the node of each rank."""
    ranks: dict[str, list[int]] = {}
    for rank, host in enumerate(hosts):
        ranks.setdefault(host.name, []).append(rank)
    return [(hosts[members[0]], members) for members in ranks.values()]


def cpu_model(cpuinfo: Path = Path("/proc/cpuinfo")) -> str:
    """Name of the processor, or of its architecture if unknown."""
    return _first_value(cpuinfo, "model name") or platform.processor() or platform.machine()


def bfloat16_instructions(cpuinfo: Path = Path("/proc/cpuinfo")) -> str:
    """Name of the processor's fastest instructions for products in bfloat16; empty if it has none."""
    flags = _first_value(cpuinfo, "flags", "Features").split()
    names = {"amx_bf16": "AMX", "avx512_bf16": "AVX512-BF16", "bf16": "Arm BF16"}
    return next((name for flag, name in names.items() if flag in flags), "")


def _first_value(cpuinfo: Path, *keys: str) -> str:
    try:
        with cpuinfo.open(errors="replace") as lines:
            return next((line.partition(":")[2].strip() for line in lines if line.startswith(keys)), "")
    except OSError:
        return ""


def gpu_names() -> tuple[str, ...]:
    """The GPUs of NVIDIA or AMD; none where their programs are missing or fail. Creates no context on a GPU."""
    for command, pattern in _GPU_QUERIES.items():
        try:
            done = subprocess.run(command.split(), capture_output=True, text=True, timeout=20, check=True)
        except (OSError, subprocess.SubprocessError):
            continue
        if names := re.findall(pattern, done.stdout):
            return tuple(name.strip() for name in names)
    return ()


def link_speeds(root: Path = Path("/sys/class")) -> dict[str, int]:
    """Speed in Mbit/s of each active network interface, InfiniBand ports included, if known.

    Without the bridges of containers and their ports: they lead to no other node, and claim 10 Gbit/s.
    """
    speeds = {}
    for interface in sorted(root.glob("net/*")):
        speed = _first_number(interface / "speed")
        is_inside = any((interface / name).exists() for name in ("bridge", "brport"))
        has_hardware = (interface / "device").exists()
        if interface.name != "lo" and speed > 0 and (has_hardware or not is_inside):
            speeds[interface.name] = int(speed)
    for port in sorted(root.glob("infiniband/*/ports/*")):
        speed = _first_number(port / "rate")  # "200 Gb/sec (4X HDR)"
        if speed > 0:
            speeds[port.parent.parent.name] = int(speed * 1000)
    return speeds


def _first_number(file: Path) -> float:
    """The number at the beginning of a file; 0 if there is none, as for an interface that is down."""
    try:
        return float(file.read_text().split()[0])
    except (OSError, ValueError, IndexError):
        return 0.0
