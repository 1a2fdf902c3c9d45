"""Ends the processes that a supervisor has started on this node, and removes their shared memory.

    python -m hpctrain.supervise.sweep NAME [LAUNCH]

A launcher may leave ranks behind, in sessions of their own. They are known by a variable with the name of their
supervisor and the number of their launch. The command prints the name of its node, and so is also the test of a node.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.launch.environment import LAUNCH, slurm_node
from hpctrain.launch.processes import is_cleaner, read_process

MEMORY = Path("/dev/shm")
PREFIX = "hpctrain-supervisor-"

_SECONDS_TO_DIE = 30.0  # a process may wait for a disk, or release the memory of a GPU
_SECONDS_TO_CLEAN = 5.0


def memory_of(name: str, launch: int | None = None) -> Path:
    """The folder of a supervisor in the memory of each node; that for the files of MPI in one launch."""
    folder = MEMORY / f"{PREFIX}{name}"
    return folder if launch is None else folder / f"launch-{launch}"


def sweep(name: str, launch: int | None = None, spared: int = 0) -> bool:
    """For one launch, or for all and their snapshots. Returns whether all processes but `spared` have ended."""
    began, dying = time.monotonic(), set[int]()
    while dying := {*filter(_is_alive, dying), *(marked := {*_marked(name, launch)} - {spared})}:
        for pid in marked:
            with suppress(OSError):
                if not is_cleaner(pid) or time.monotonic() - began > _SECONDS_TO_CLEAN:
                    os.kill(pid, signal.SIGKILL)
        if time.monotonic() - began > _SECONDS_TO_DIE:
            break
        time.sleep(0.01)
    remove_memory(name, launch)
    return not dying


def has_processes(name: str) -> bool:
    """Whether a launch of this supervisor still runs on this node."""
    return bool(_marked(name, None))


def remove_memory(name: str, launch: int | None = None) -> None:
    """Remove the files of one launch from the memory of this node, or those of all and their snapshots."""
    with suppress(OSError):
        if memory_of(name).lstat().st_uid != os.geteuid():  # a stranger's links must not choose what is removed
            return
    for link in memory_of(name).glob(f"launch-{'*' if launch is None else launch}/mpich_*"):
        with suppress(OSError):
            (MEMORY / link.name).unlink()
    shutil.rmtree(memory_of(name, launch), ignore_errors=True)


def _marked(name: str, launch: int | None) -> list[int]:
    mark = f"\0{LAUNCH}={name}/".encode() + (b"" if launch is None else b"%d\0" % launch)
    found = []
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):  # it has ended, or is another user's
            if mark in b"\0" + Path("/proc", pid, "environ").read_bytes():
                found.append(int(pid))
    return found


def _is_alive(pid: int) -> bool:
    """A dying process loses its environment first, and holds its locks until its last thread has ended."""
    process = read_process(pid)
    try:
        return process is not None and (not process.is_zombie or len(os.listdir(f"/proc/{pid}/task")) > 1)
    except OSError:
        return False


if __name__ == "__main__" and sweep(sys.argv[1], *map(int, sys.argv[2:])):
    say(slurm_node())
