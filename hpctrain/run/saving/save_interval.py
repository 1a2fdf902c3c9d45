"""`SaveInterval`: the time between two saves, which is given or follows from their cost."""

from __future__ import annotations

import time
from dataclasses import dataclass
from math import inf, sqrt

SHARE = 0.02
"""Of the time, for saves."""


@dataclass
class SaveInterval:
    """In seconds, by the clock of one rank. By default it never ends.

    Attributes:
        shortest: also the first one, when no cost is known.
        longest: whatever a save costs.
        cost: of the last save.
        between_failures: so far; with frequent ones, more than `SHARE` pays, by the formula of Young.
    """

    shortest: float = inf
    longest: float = inf
    cost: float = 0.0
    between_failures: float = 0.0

    def __post_init__(self) -> None:
        self.restart()

    def restart(self, elapsed: float = 0.0) -> None:
        """A save begins, or began so long ago."""
        self._began = time.monotonic() - elapsed

    @property
    def elapsed(self) -> float:
        """Since the last save began."""
        return time.monotonic() - self._began

    @property
    def is_over(self) -> bool:
        """Whether the next save is due."""
        seconds = self.cost / SHARE
        if self.between_failures:
            seconds = min(seconds, sqrt(2 * self.cost * self.between_failures))
        return self.elapsed >= min(max(seconds, self.shortest), self.longest)
