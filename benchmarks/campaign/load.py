"""How busy other programs keep this machine."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

IDLE_CORES = 0.1
"""Other programs may use this much, on average, on a machine that counts as idle."""

PROCESSES = Path("/proc")
INIT, KERNEL = 1, 2


class Load:
    """Counts from its creation. Create and read it while no benchmark runs, whose processes would count as others."""

    def __init__(self) -> None:
        self._began, self._used = time.monotonic(), seconds_of_others()

    def cores(self) -> float:
        """The mean number of cores that other processes have used."""
        return (seconds_of_others() - self._used) / (time.monotonic() - self._began)


def seconds_of_others() -> float:
    """Processor time of all other processes. That of a process which has ended lives on in its parent."""
    ticks = 0
    for stat in PROCESSES.glob("[0-9]*/stat"):
        with suppress(OSError):  # it has just ended
            pid, fields = int(stat.parent.name), stat.read_text().rpartition(")")[2].split()
            parent = int(fields[1])
            user, system, children_user, children_system = map(int, fields[11:15])
            # The kernel's threads carry a benchmark's packets and writes, and init inherits its daemons.
            if pid == os.getpid() or KERNEL in (pid, parent):
                continue
            ticks += user + system
            if pid != INIT:
                ticks += children_user + children_system
    return ticks / os.sysconf("SC_CLK_TCK")
