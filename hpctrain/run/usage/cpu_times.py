"""CPU times of Linux: of each core, and of this process. The difference is the load of other programs."""

from __future__ import annotations

from contextlib import suppress
from math import nan

from hpctrain.launch.processes import PROC, TICKS_PER_SECOND, read_process


def busy_seconds() -> dict[int, float]:
    """By core: user, nice, system and stolen time. Not interrupts, which the messages of ranks cause too."""
    try:
        rows = [line.split() for line in (PROC / "stat").read_text().splitlines()[1:] if line.startswith("cpu")]
        return {int(row[0][3:]): sum(map(int, (*row[1:4], row[8]))) / TICKS_PER_SECOND for row in rows}
    except (OSError, ValueError, IndexError):
        return {}


def own_seconds(process: str = "self") -> float:
    """With its descendants, such as the workers of a loader, alive or not; NaN if that is not known."""
    found = read_process(process)
    if found is None:
        return nan
    return found.cpu_seconds + sum(map(own_seconds, children_of(process)))


def children_of(process: str) -> list[str]:
    """The ids of the living children of a process, which is named as in /proc."""
    try:
        lists = [*(PROC / process).glob("task/*/children")]
    except OSError:  # it has ended
        return []
    if not lists:  # a kernel without these files
        from multiprocessing import active_children

        return [str(child.pid) for child in active_children()] if process == "self" else []
    children = []
    for file in lists:
        with suppress(OSError):  # its thread has ended
            children += file.read_text().split()
    return children
