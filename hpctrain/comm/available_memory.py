"""Available memory: what the node has left, and what the control groups (cgroups) of a job or container allow.

The page cache counts as available, because the kernel drops it before it kills a process.
"""

from __future__ import annotations

import re
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from hpctrain.base.text import system_text

_MEMINFO = Path("/proc/meminfo")
_ROOT = Path("/sys/fs/cgroup")
_MEMBERSHIP = Path("/proc/self/cgroup")
_NO_LIMIT = 2**62  # version 1 writes a number near 2**63


def free_memory(meminfo: Path = _MEMINFO, root: Path = _ROOT, membership: Path = _MEMBERSHIP) -> float:
    """The bytes that the processes of this job on this node may still allocate together; infinite if unknown."""
    return min(node_room(meminfo), cgroup_room(root, membership))


def free_memory_with_swap() -> float:
    """The same with the node's free swap space: beyond this, a process is killed."""
    return min(node_room() + free_swap(), cgroup_room())


def free_swap() -> int:
    """The free bytes of the node's swap space."""
    found = re.search(r"^SwapFree:\s+(\d+) kB", system_text(_MEMINFO), re.MULTILINE)
    return int(found[1]) * 1024 if found else 0


def left_by_ulimits() -> float:
    """The bytes that both `ulimit -v` and `ulimit -d` still allow to this process."""
    return min(left_by_ulimit(resource.RLIMIT_AS), left_by_ulimit(resource.RLIMIT_DATA))


def left_by_ulimit(kind: int = resource.RLIMIT_AS) -> float:
    """The bytes that `ulimit -v` still allows to this process, or `ulimit -d` for RLIMIT_DATA; infinite if not set."""
    if (limit := resource.getrlimit(kind)[0]) == resource.RLIM_INFINITY:
        return float("inf")
    pages = Path("/proc/self/statm").read_text().split()[0 if kind == resource.RLIMIT_AS else 5]
    return max(0, limit - int(pages) * resource.getpagesize())


def node_room(meminfo: Path = _MEMINFO) -> float:
    """The bytes that all processes of the node may still allocate without swapping; infinite if unknown."""
    found = re.search(r"^MemAvailable:\s+(\d+) kB", system_text(meminfo), re.MULTILINE)
    return float(found[1]) * 1024 if found else float("inf")


def cgroup_room(root: Path = _ROOT, membership: Path = _MEMBERSHIP) -> float:
    """The bytes that the tightest control group of this process still allows, of version 1 or 2; infinite if none."""
    rooms = [float("inf")]
    for controllers, path in re.findall(r"^\d+:(.*?):/(.*)$", system_text(membership), re.MULTILINE):
        if not controllers:
            rooms += [_room_v2(folder) for top in (root, root / "unified") for folder in _nested(top, path)]
        elif "memory" in controllers.split(","):
            own, *outer = _nested(root / "memory", path)
            binding = [folder for folder in outer if _number(folder / "memory.use_hierarchy") != 0]
            rooms += map(_room_v1, [own, *binding])
    return max(0.0, min(rooms))


def _nested(top: Path, path: str) -> Iterator[Path]:
    """The folder of a control group, and those of the groups around it, up to `top`.

    A container may have its own group mounted as `top`, while `path` begins at the root of the host.
    """
    names = [name for name in path.split("/") if name not in ("", "..")]
    while names and not _is_folder(top.joinpath(*names)):
        del names[0]
    for depth in range(len(names), -1, -1):
        yield top.joinpath(*names[:depth])


def _room_v2(folder: Path) -> float:
    limit = _number(folder / "memory.max")
    if limit is None:  # "max", or no such file at the root
        return float("inf")
    counts = _statistics(folder)
    cached = sum(counts.get(name, 0) for name in ("active_file", "inactive_file", "slab_reclaimable"))
    return _room(limit, _number(folder / "memory.current"), cached)


def _room_v1(folder: Path) -> float:
    counts = _statistics(folder)
    cached = sum(counts.get(f"total_{name}", counts.get(name, 0)) for name in ("active_file", "inactive_file"))
    # The hierarchical limit includes those of outer groups, which a container does not see.
    limits = _number(folder / "memory.limit_in_bytes"), counts.get("hierarchical_memory_limit")
    limit = min((limit for limit in limits if limit is not None), default=_NO_LIMIT)
    return _room(limit, _number(folder / "memory.usage_in_bytes"), cached)


def _room(limit: int, used: int | None, cached: int) -> float:
    return float("inf") if limit >= _NO_LIMIT else float(limit - max(0, (used or 0) - cached))


def _statistics(folder: Path) -> dict[str, int]:
    lines = re.findall(r"^(\w+) (\d+)$", system_text(folder / "memory.stat"), re.MULTILINE)
    return {name: int(number) for name, number in lines}


def _number(file: Path) -> int | None:
    text = system_text(file).strip()
    return int(text) if text.isdecimal() else None


def _is_folder(path: Path) -> bool:
    with suppress(OSError):  # a folder around it may be closed to this user
        return path.is_dir()
    return False
