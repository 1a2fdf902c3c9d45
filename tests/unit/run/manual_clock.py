"""A clock for tests of what counts time."""

from __future__ import annotations


class Now:
    """A clock that only moves when it is told to."""

    def __init__(self) -> None:
        self.seconds = 100.0

    def perf_counter(self) -> float:
        return self.seconds
