"""The processes of this node, from /proc. Those that have ended, or that this system does not show, are left out."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

PROC = Path("/proc")
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
_CLEANERS = re.compile(rb"multiprocessing\.resource_tracker|torch_shm_manager")


@dataclass(frozen=True)
class Process:
    """What /proc/PID/stat says about a process.

    Attributes:
        name: that of its command, cut to 15 bytes.
        group: its process group.
        is_zombie: its main thread has ended, and its parent has not collected it.
        cpu_seconds: its own, and those of the children that it has collected.
        start_seconds: the time of its start, since the node has booted.
    """

    pid: int
    name: str = ""
    parent: int = 0
    group: int = 0
    is_zombie: bool = False
    is_interactive_shell: bool = False
    cpu_seconds: float = 0.0
    start_seconds: float = 0.0

    def has_variable(self, name: str, value: str) -> bool:
        """Whether it was started with this environment variable; False for a process of another user."""
        return os.fsencode(f"{name}={value}") in _read(self.pid, "environ").split(b"\0")


def read_process(pid: int | str = "self") -> Process | None:
    """The process with this name in /proc, if there is one."""
    start, _, rest = _read(pid, "stat").rpartition(b")")  # the name may contain spaces and brackets
    if not start:
        return None
    number, _, name = start.partition(b" (")
    field = dict(enumerate(rest.split(), 3))  # numbered as in proc(5)
    # A shell with job control has a terminal, and ignores Ctrl-Z: that is for the command it has started.
    ignores_stop = int(field[33]) >> (signal.SIGTSTP - 1) & 1
    return Process(
        pid=int(number),
        name=os.fsdecode(name),
        parent=int(field[4]),
        group=int(field[5]),
        is_zombie=field[3] in b"ZX",
        is_interactive_shell=bool(int(field[7]) and ignores_stop),
        cpu_seconds=sum(int(field[place]) for place in (14, 15, 16, 17)) / TICKS_PER_SECOND,
        start_seconds=int(field[22]) / TICKS_PER_SECOND,
    )


def all_processes() -> Iterator[Process]:
    """Those of all users."""
    for pid in filter(str.isdecimal, os.listdir(PROC)):
        if process := read_process(pid):
            yield process


def ancestors() -> Iterator[Process]:
    """From the parent of this process upwards: wrapper scripts, shells and launchers."""
    pid = os.getppid()
    while process := read_process(pid):
        yield process
        pid = process.parent


def is_cleaner(pid: int) -> bool:
    """Whether a process removes the shared memory of a loader's workers when those have ended, and then ends too."""
    return bool(_CLEANERS.search(_read(pid, "cmdline")))


def _read(pid: int | str, name: str) -> bytes:
    try:
        return (PROC / str(pid) / name).read_bytes()
    except OSError:  # it has ended, or is another user's
        return b""
