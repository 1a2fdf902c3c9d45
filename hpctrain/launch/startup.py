"""Start-up time: the seconds from the start of the process to the first step, by what they go into."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Literal, get_args

from hpctrain.launch.processes import read_process

Part = Literal["import", "mpi_init", "stage", "run_dir", "data", "model", "resume"]
PARTS: tuple[Part, ...] = get_args(Part)
"""The parts in order:

    import     Python, packages and settings; slow on a busy shared file system
    mpi_init   the ranks connect, and wait for the last one to finish its imports
    stage      the environment and the data are copied to the nodes (run.stage)
    run_dir    the run directory is made, with the settings and the environment
    data       opening, cleaning and measuring the data
    model      building model, optimizer and plan, with further imports of torch
    resume     finding and reading a checkpoint
"""


_WAITED: list[float] = []


def count_from_now() -> None:
    """For a rank of a standby launch: the time so far was no part of the start."""
    _WAITED.append(process_age_seconds())


def count_launcher(seconds: float) -> None:
    """For a forked rank: so long has its launcher imported for it."""
    _WAITED.append(-seconds)


def process_age_seconds() -> float:
    """Seconds since this process was started; its CPU time on systems without /proc."""
    process = read_process()
    if process is None:
        return time.process_time()
    return time.clock_gettime(time.CLOCK_BOOTTIME) - process.start_seconds - sum(_WAITED)


class Startup:
    """Divides the time from the start of this process to its first step into parts, which add up to the whole.

    Attributes:
        seconds: of each completed part.
        has_run: whether this process has opened a run.
    """

    def __init__(self, age: Callable[[], float] = process_age_seconds) -> None:
        """`age` returns the seconds since the process was started."""
        self._age, self.has_run = age, False
        self._age_at_start = 0.0
        self.seconds: dict[str, float] = dict.fromkeys(PARTS, 0.0)

    @property
    def total(self) -> float:
        """Seconds from the start of the process to the end of the last part."""
        return sum(self.seconds.values())

    def begin_run(self) -> None:
        """A further run of this process only counts the time from now on."""
        if self.has_run:
            self._age_at_start = self._age()
            self.seconds = dict.fromkeys(PARTS, 0.0)
        self.has_run = True

    def end(self, part: Part) -> None:
        """Add the time since the end of the last part to `part`, which may have several pieces."""
        self.seconds[part] += self._age() - self._age_at_start - self.total


def words(seconds: Mapping[str, float]) -> str:
    """The parts of 5 ms or more, e.g. "import 1.52, mpi_init 0.31"."""
    return ", ".join(f"{part} {value:.2f}" for part, value in seconds.items() if value >= 0.005)
