"""Checks of the doctor: one function for each possible problem."""

from __future__ import annotations

import platform
import re
import sys
from collections.abc import Callable

from hpctrain.base.formatting import count
from hpctrain.comm.rank_ranges import named
from hpctrain.doctor.diagnostics import Diagnostics
from hpctrain.doctor.findings import Finding, Status
from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.command import ROOT_REFUSED
from hpctrain.launch.environment import LOCAL
from hpctrain.launch.host import by_node
from hpctrain.launch.mismatch import check_before_start, check_world

SLOW_LINK = 10_000  # Mbit/s; below, a step of a small model waits for the network longer than it computes
SHARED_MEMORY_PER_RANK = 64 * 2**20  # MPI's own segments, and buckets of gradients


def diagnose(found: Diagnostics) -> list[Finding]:
    """All checks, in the order in which a person should read them."""
    return [Finding(check.__name__.replace("_", " "), *check(found)) for check in _CHECKS]


def python(found: Diagnostics) -> tuple[Status, str]:
    """Version and path of the interpreter."""
    return Status.OK, f"{platform.python_version()} ({sys.executable})"


def packages(found: Diagnostics) -> tuple[Status, str]:
    """Installed packages, and whether torch is among them."""
    listed = ", ".join(f"{name} {version}" for name, version in found.packages.items() if name != "mpi4py")
    if "torch" not in found.packages:
        return Status.WARNING, f'{listed}; no torch: model.engine="numpy" works, for the others install hpctrain[torch]'
    return Status.OK, listed


def mpi(found: Diagnostics) -> tuple[Status, str]:
    """Whether MPI can be loaded at all."""
    if "mpi4py" not in found.packages:
        if found.by_torch:
            return Status.OK, "not installed, and not needed: torch connects the ranks"
        works = "torch connects ranks over TCP" if "torch" in found.packages else "only run.local_ranks works"
        words = f'mpi4py is not installed: {works}; to use MPI, pip install "hpctrain[mpi]"'
        return Status.PROBLEM if found.launcher.needs_mpi else Status.WARNING, words
    if found.mpi.error:
        return (
            Status.WARNING if found.by_torch else Status.PROBLEM,
            f"mpi4py {found.packages['mpi4py']} is installed, but MPI does not start: {found.mpi.error}",
        )
    where = f" ({found.mpi.path})" if found.mpi.path else ""
    return Status.OK, f"{found.mpi.library}{where}, mpi4py {found.packages['mpi4py']}"


def transport(found: Diagnostics) -> tuple[Status, str]:
    """How MPI would reach other nodes from this one, and whether it leaves a fast network unused."""
    if found.by_torch:
        words = "Gloo, of torch.distributed, over TCP"
        if found.launcher.name == "srun" and found.mpi.library and found.variables.get("HPCTRAIN_LAUNCHER") != "torch":
            return Status.WARNING, f"{words}: srun has not started {found.mpi.library}; see srun --mpi=list"
        is_chosen = found.variables.get("HPCTRAIN_LAUNCHER") == "torch" or found.launcher.name == "torchrun"
        if found.mpi.error and "mpi4py" in found.packages and not is_chosen:
            return Status.WARNING, f"{words}, because MPI does not start: load the module of your MPI"
        if found.has_fabric and not any(host.gpus for host in found.hosts):  # the gradients of GPUs go through NCCL
            return Status.WARNING, f"{words}, although this node has a faster network: use the MPI of the cluster"
        return Status.OK, words
    if found.mpi.error:
        return Status.OK, "not tested: MPI does not start"
    origin = f"pip's {found.mpi.wheel}" if found.mpi.wheel else "the site's MPI, with its own settings"
    words = f"{found.mpi.transport or 'not reported by the library'}; {origin}"
    if better := found.mpi.transport_without_threads:
        return Status.WARNING, f"{words}. {better} lacks thread support: to use it, set comm.thread_level=serialized"
    if found.has_fabric and found.mpi.has_only_tcp:
        remedy = "use the MPI of the cluster" if found.mpi.wheel else "ask the administrators which settings use it"
        return Status.WARNING, f"{words}. Only TCP, although this node has a faster network: {remedy}"
    return Status.OK, words


def thread_level(found: Diagnostics) -> tuple[Status, str]:
    """Whether threads may call MPI at the same time."""
    if found.by_torch:
        return Status.OK, "not tested: MPI is not used"
    if found.mpi.error:
        return Status.OK, "not tested: MPI does not start"
    if found.mpi.thread_level in ("multiple", ""):
        return Status.OK, found.mpi.thread_level or "unknown"
    return Status.WARNING, (
        f"{found.mpi.thread_level}: communication does not overlap computation, stalls are not reported, and the "
        "backend of torch.distributed is refused"
    )


def launcher(found: Diagnostics) -> tuple[Status, str]:
    """The launcher, and whether the ranks see each other."""
    if found.override_problem:
        is_valid = found.variables.get("HPCTRAIN_LAUNCHER") == "none"
        return Status.WARNING if is_valid else Status.PROBLEM, found.override_problem
    if not found.launcher.launched:
        in_step = "SLURM_STEP_ID" in found.variables
        return Status.OK, f"none: a world of one{', in the shell of a Slurm job' if in_step else ''}"
    if found.launcher.name == LOCAL:
        return Status.OK, f"local, {count(found.world_size, 'rank')} over shared memory"
    if not found.launcher.needs_mpi:
        return Status.OK, f"{found.launcher.name}, 1 rank, without MPI"
    if found.connect_problem:
        return Status.PROBLEM, found.connect_problem
    if found.by_torch:
        return Status.OK, f"{found.launcher.name}, {count(found.world_size, 'rank')}, connected without MPI"
    if found.mpi.error:
        return Status.PROBLEM, f"{found.launcher.name}, but without MPI its processes cannot connect to each other"
    try:
        check_before_start(found.launcher, found.mpi.library)
        check_world(found.launcher, found.world_size, found.mpi.library)
    except EnvironmentProblem as problem:
        return Status.PROBLEM, str(problem)
    return Status.OK, f"{found.launcher.name}, {count(found.world_size, 'rank')}"


def nodes(found: Diagnostics) -> tuple[Status, str]:
    """Which ranks run where."""
    places = by_node(found.hosts)
    return Status.OK, "; ".join(f"{host.name}: {named(ranks)}, {host.cpu}" for host, ranks in places)


def cores(found: Diagnostics) -> tuple[Status, str]:
    """More ranks than cores, and more threads than cores."""
    crowded = [
        f"{count(len(ranks), 'rank')} on {count(host.cores, 'core')} of {host.name}"
        for host, ranks in by_node(found.hosts)
        if len(ranks) > host.cores
    ]
    if crowded:
        return Status.WARNING, f"more ranks than cores: {'; '.join(crowded)}, which is slower than fewer ranks"
    return Status.OK, "; ".join(f"{host.name}: {count(host.cores, 'core')}" for host, _ in by_node(found.hosts))


def bfloat16(found: Diagnostics) -> tuple[Status, str]:
    """Whether the processors compute in it, which no job does by default."""
    kinds = {host.bfloat16 for host in found.hosts}
    if "" in kinds:
        where = "some of these processors" if len(kinds) > 1 else "this processor"
        return Status.OK, f"no instructions on {where}: without GPUs, keep training.precision=full"
    return Status.OK, (
        f"{', '.join(sorted(kinds))}, not used by default: try training.precision=bf16_mixed, or "
        'distribute(..., precision="bf16_mixed")'
    )


def threads(found: Diagnostics) -> tuple[Status, str]:
    """Threads of all ranks against the cores of their node."""
    each = found.preparation.threads
    words = f"{each} for each rank" + (" (OMP_NUM_THREADS)" if found.preparation.threads_chosen else ", its share")
    wanting = [
        f"{count(len(ranks), 'rank')} x {each} on {count(host.cores, 'core')} of {host.name}"
        for host, ranks in by_node(found.hosts)
        if found.preparation.threads_chosen and each > 1 and len(ranks) * each > host.cores
    ]
    if wanting:
        return Status.WARNING, f"{words}: more threads than cores: {'; '.join(wanting)}; leave OMP_NUM_THREADS unset"
    return Status.OK, words


def shared_memory(found: Diagnostics) -> tuple[Status, str]:
    """Room in /dev/shm, which containers make small."""
    short = [
        f"{host.shared_memory_bytes // 2**20} MiB for {count(len(ranks), 'rank')} on {host.name}"
        for host, ranks in by_node(found.hosts)
        if host.shared_memory_bytes < SHARED_MEMORY_PER_RANK * len(ranks)
    ]
    if short:
        words = f"little free space in /dev/shm: {'; '.join(short)}; in a container: docker run --shm-size=1g"
        return Status.WARNING, words
    least = min(host.shared_memory_bytes for host in found.hosts)
    return Status.OK, f"{least // 2**20} MiB free in /dev/shm"


def network(found: Diagnostics) -> tuple[Status, str]:
    """The fastest link of each node, if there are several nodes."""
    places = [host for host, _ in by_node(found.hosts)]
    if len(places) == 1:
        return Status.OK, "not used: all ranks are on one node"
    fastest = {host.name: max(host.links.items(), key=lambda link: link[1]) for host in places if host.links}
    slow = [f"{name}: {link} {speed} Mbit/s" for name, (link, speed) in fastest.items() if speed < SLOW_LINK]
    if slow:
        return Status.WARNING, f"slow links: {'; '.join(slow)}: gradients will wait for them"
    words = [f"{name}: {link} {speed} Mbit/s" for name, (link, speed) in fastest.items()]
    return Status.OK, "; ".join(words) or "the speed of its interfaces is unknown"


def gpus(found: Diagnostics) -> tuple[Status, str]:
    """GPUs, and whether the ranks of a node and torch fit to them."""
    with_gpus = [(host, ranks) for host, ranks in by_node(found.hosts) if host.gpus]
    if not with_gpus:
        return Status.OK, "no GPU"
    words = "; ".join(f"{host.name}: {len(host.gpus)} x {host.gpus[0]}" for host, _ in with_gpus)
    if found.packages.get("torch", "").endswith("+cpu"):
        return Status.WARNING, f"{words}, and this torch is a build for CPUs: it will not use them"
    build, vendor = found.packages.get("torch", "").partition("+")[2], with_gpus[0][0].gpus[0]
    if build.startswith("cu") and re.search("AMD|Instinct|Radeon", vendor):
        return Status.WARNING, f"{words}, and this torch is a build for CUDA: install one for ROCm"
    if any(len(ranks) > len(host.gpus) for host, ranks in with_gpus):
        return Status.WARNING, (
            f"{words}: more ranks than GPUs on a node. They share them, without NCCL, or Slurm hides those of other "
            "ranks: see doctor --gpu"
        )
    return Status.OK, words


def gpu_network(found: Diagnostics) -> tuple[Status, str]:
    """Whether NCCL or RCCL lacks the plugin for the network of this node."""
    if not any(host.gpus for host in found.hosts):
        return Status.OK, "not tested: no GPU here"
    if network := found.network_without_plugin:
        return Status.WARNING, (
            f"NCCL and RCCL reach {network} through their libfabric plugin, which cannot be loaded, so they will use "
            "TCP between nodes: load the site's module of aws-ofi-nccl or aws-ofi-rccl, or set NCCL_NET_PLUGIN"
        )
    return Status.OK, "no plugin is known to be missing; NCCL_DEBUG=INFO shows the network that NCCL or RCCL uses"


def gpu_aware_mpi(found: Diagnostics) -> tuple[Status, str]:
    """Whether the MPI library reports support for GPU memory."""
    if not any(host.gpus for host in found.hosts):
        return Status.OK, "not tested: no GPU here"
    if found.by_torch:
        return Status.OK, "not tested: MPI is not used"
    is_cray = "cray" in f"{found.mpi.library} {found.mpi.path}".lower()
    if is_cray and found.variables.get("MPICH_GPU_SUPPORT_ENABLED") != "1":
        return Status.OK, "no: Cray MPICH needs MPICH_GPU_SUPPORT_ENABLED=1 and its GTL library; NCCL and RCCL do not"
    said = {True: "yes", False: "no: NCCL and RCCL do not need it", None: "unknown: not reported by the library"}
    return Status.OK, said[found.mpi.gpu_aware]


def slurm(found: Diagnostics) -> tuple[Status, str]:
    """The Slurm job that this runs in."""
    job = found.variables.get("SLURM_JOB_ID")
    if job is None:
        return Status.OK, "not in a Slurm job"
    return Status.OK, f"job {job} on {found.variables.get('SLURM_JOB_NODELIST', 'a node')}"


def mpirun(found: Diagnostics) -> tuple[Status, str]:
    """Variables without which Open MPI's mpirun refuses to run as root, or with more ranks than cores."""
    if found.launcher.launched or not found.mpi.library.startswith("Open MPI"):
        return Status.OK, "may start ranks"
    if not found.root_may_run:
        return Status.WARNING, ROOT_REFUSED
    if "oversubscribe" not in found.variables.get("PRTE_MCA_rmaps_default_mapping_policy", ""):
        words = "to start more ranks than cores, set PRTE_MCA_rmaps_default_mapping_policy=:oversubscribe"
        return Status.OK, words
    return Status.OK, "may start ranks, more of them than cores too"


_CHECKS: tuple[Callable[[Diagnostics], tuple[Status, str]], ...] = (
    python,
    packages,
    mpi,
    transport,
    thread_level,
    launcher,
    nodes,
    cores,
    bfloat16,
    threads,
    shared_memory,
    network,
    gpus,
    gpu_network,
    gpu_aware_mpi,
    slurm,
    mpirun,
)
