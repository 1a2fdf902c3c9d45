"""Exponential backoff: a waiting rank polls, yields its core between two polls, and after a while sleeps."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

_SHORTEST_SLEEP = 50e-6  # seconds; a shorter sleep takes as long

WHILE_WAITING: list[Callable[[], bool]] = []
"""Work that no thread may do, so that every wait does it between two polls. Each returns whether it made progress."""


def work_while_waiting() -> bool:
    """Do that work once; returns whether any made progress. Also for calls that a program may poll in a loop."""
    return any([work() for work in list(WHILE_WAITING)])  # noqa: C419 - all of them, not up to the first


class Backoff:
    """One wait.

    Two ranks may share a core even if another core is free. Spinning then takes time from the other rank, while a yield
    costs nothing if no other process wants the core. Each sleep lasts a tenth of the wait so far, so sleeping makes a
    wait at most a tenth longer.

    Attributes:
        sleeps: whether the wait has lasted so long that it sleeps between two polls.
    """

    def __init__(self, seconds_to_yield: float = 1e-3, longest_sleep: float = 1e-3) -> None:
        """Yield for this many seconds, then sleep for at most this long at a time."""
        self._seconds_to_yield = seconds_to_yield
        self._longest_sleep = longest_sleep
        self.reset()

    def reset(self) -> None:
        """Start again with polling, because something arrived and more may follow soon."""
        self._start = time.perf_counter()
        self.sleeps = False

    def pause(self) -> None:
        """Called between two polls."""
        if WHILE_WAITING and work_while_waiting():
            return
        waited = time.perf_counter() - self._start
        if waited < self._seconds_to_yield:
            os.sched_yield()
        else:
            self.sleeps = True
            time.sleep(min(self._longest_sleep, max(_SHORTEST_SLEEP, waited / 10)))

    def until(self, test: Callable[[], object]) -> None:
        """Wait until `test` returns True."""
        while not test():
            self.pause()


def idle() -> Backoff:
    """For a wait that is known to be long."""
    return Backoff(seconds_to_yield=0.0, longest_sleep=0.02)
