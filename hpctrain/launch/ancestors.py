"""Ancestors of this process, from /proc: wrapper scripts, shells and launchers, which variables do not tell apart."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

_PROC = Path("/proc")
# Places after the command's name in /proc/PID/stat: proc(5), fields 4, 5, 7 and 33.
_PARENT, _GROUP, _TERMINAL, _IGNORED_SIGNALS = 1, 2, 4, 30


@dataclass(frozen=True)
class Ancestor:
    """The parent of this process, or a parent of that."""

    pid: int
    group: int  # process group
    is_interactive_shell: bool

    def has_variable(self, name: str, value: str) -> bool:
        """Whether it was started with this environment variable; False for a process of another user."""
        try:
            return os.fsencode(f"{name}={value}") in (_PROC / str(self.pid) / "environ").read_bytes().split(b"\0")
        except OSError:
            return False


def ancestors() -> Iterator[Ancestor]:
    """From the parent upwards, as far as they are visible."""
    pid = os.getppid()
    while pid > 0:
        try:
            fields = (_PROC / str(pid) / "stat").read_bytes().rpartition(b")")[2].split()
            # A shell with job control has a terminal, and ignores Ctrl-Z: that is for the command it has started.
            ignores_stop = int(fields[_IGNORED_SIGNALS]) >> (signal.SIGTSTP - 1) & 1
            ancestor = Ancestor(pid, int(fields[_GROUP]), bool(int(fields[_TERMINAL]) and ignores_stop))
        except (OSError, IndexError):
            return
        yield ancestor
        pid = int(fields[_PARENT])
