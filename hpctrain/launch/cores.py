"""CPU cores: how many this process may use, and its share if other ranks may use them too."""

from __future__ import annotations

import contextlib
import os
import re
import sys
import threading
import weakref
from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path

from hpctrain.base.formatting import count
from hpctrain.base.text import system_text
from hpctrain.comm.numa import own_cores
from hpctrain.launch.processes import ancestors


def usable_cores(pid: int = 0) -> frozenset[int]:
    """The numbers of the cores that a process (0: this one) may run on.

    A container's quota of CPU time is converted to a number of cores, the lowest of those, so ranks in one container
    share the same cores.
    """
    return frozenset(sorted(own_cores(pid))[: cpu_quota()])


def cores_of_node(rank_variable: tuple[str, str] | None = None) -> int:
    """An estimate of the cores that the ranks of this node may use together, for a rank that cannot ask the others.

    A launcher may bind each rank to its own cores and may itself use all of them; then the cores of the launcher count.
    Wrapper scripts and container runtimes between the two are bound too. They are in the process group of the rank, or
    have the `rank_variable` (name, value) that the launcher has set.
    """
    own = usable_cores()
    with contextlib.suppress(ProcessLookupError, PermissionError):
        for ancestor in ancestors():
            cores = usable_cores(ancestor.pid)
            is_wrapper = rank_variable and (ancestor.group == os.getpgrp() or ancestor.has_variable(*rank_variable))
            if cores - own or not is_wrapper:
                return len(own | cores)
    return len(own)


def cores_together(affinities: Sequence[frozenset[int]]) -> int:
    """The number of cores that the ranks of this node may use together; `affinities` are their `usable_cores`."""
    cores = len(frozenset[int]().union(*affinities))
    return min(cores, cpu_quota() or cores)


def notes_on_cores(ranks: int, cores: int, own: int, threads: int) -> list[str]:
    """Messages for the user, if `ranks` of a node with `cores`, of which this one may use `own`, lack some."""
    each = f"{count(threads, 'thread')} each"
    if ranks > cores:
        return [f"{ranks} ranks share {count(cores, 'core')}: ranks yield while they wait, {each}"]
    if ranks * threads > cores:
        return [f"{ranks} ranks with {each} need more than the {cores} cores of the node, and slow each other down"]
    if threads > own:
        return [
            f"a rank has {threads} threads, and its launcher lets it run on {count(own, 'core')}: use "
            f"mpirun --bind-to none, or srun --cpus-per-task={threads}"
        ]
    return []


def cpu_quota(root: Path = Path("/sys/fs/cgroup"), membership: Path = Path("/proc/self/cgroup")) -> int | None:
    """The CPU time that the control groups (version 2) of this process allow, in cores rounded up; None: no limit."""
    try:
        own = re.search(r"^0::/(.*)$", membership.read_text(), re.MULTILINE)
    except OSError:
        return None
    group = root / own[1] if own else root
    limits = []
    for folder in [group, *group.parents]:
        try:
            quota, period = (folder / "cpu.max").read_text().split()
            limits.append(-(-int(quota) // int(period)))
        except (OSError, ValueError):  # no such file at the root; "max" where there is no limit
            continue
    return max(1, min(limits)) if limits else None


def throttled_seconds(root: Path = Path("/sys/fs/cgroup"), membership: Path = Path("/proc/self/cgroup")) -> float:
    """Seconds for which a CPU limit has stopped this process so far; of several control groups, the longest time.

    The processes of a group are counted together, so this may be longer than the time that has passed. 0 if unknown.
    """
    groups = re.findall(r"^\d+:(.*?):/(.*)$", system_text(membership), re.MULTILINE)
    longest = 0.0
    for controllers, path in groups:
        if controllers and "cpu" not in controllers.split(","):
            continue
        top = root / "cpu" if controllers else root  # version 1, version 2
        for folder in [top / path, *(top / path).parents]:
            for unit, found in re.findall(r"throttled_(time|usec) (\d+)", system_text(folder / "cpu.stat")):
                longest = max(longest, int(found) / (1e9 if unit == "time" else 1e6))
    return longest


class RunQueue:
    """Time in which the thread that creates this was ready to run but had no core, as counted by the kernel."""

    def __init__(self) -> None:
        """Raises OSError if the kernel does not provide this information."""
        self._file = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        weakref.finalize(self, os.close, self._file)

    def seconds(self, helper: str = "") -> float:
        """Total so far, and that of the Python threads with the name `helper`, which this thread waits for."""
        total = int(os.pread(self._file, 64, 0).split()[1])
        for thread in threading.enumerate() if helper else ():
            if thread.name == helper:
                with contextlib.suppress(OSError):  # it may just have ended
                    total += int(Path(f"/proc/self/task/{thread.native_id}/schedstat").read_text().split()[1])
        return total / 1e9


def share_of_cores(affinities: Sequence[frozenset[int]], index: int) -> int:
    """The number of cores that rank `index` of a node should use, at least 1.

    `affinities` are the `usable_cores` of all ranks of the node. A core that k of them may use counts 1/k for each.
    """
    share = sum(Fraction(1, sum(core in other for other in affinities)) for core in affinities[index])
    return max(1, int(share))


def set_threads(threads: int) -> None:
    """Set the number of threads of the loaded numeric libraries; torch only if it is imported."""
    from threadpoolctl import threadpool_limits  # type: ignore[import-untyped]

    threadpool_limits(threads)
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(threads)
