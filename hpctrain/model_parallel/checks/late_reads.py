"""A queue of `LateRead`, for checks of which several results may be on their way from a GPU."""

from __future__ import annotations

from collections import deque
from itertools import takewhile
from typing import Any

from hpctrain.arrays.late_read import LateRead


class LateReads(deque[LateRead]):
    """The oldest comes first."""

    def __reduce__(self) -> Any:
        """A copy is empty: events cannot be copied."""
        return LateReads, ()

    def add(self, array: Any) -> None:
        """Start to copy a small array."""
        self.append(LateRead(array))

    def num_arrived(self) -> int:
        """How many `take` returns without a wait."""
        return len([*takewhile(lambda read: read.poll() is not None, self)])

    def take(self, number: int | None = None) -> list[Any]:
        """Remove the oldest ones, by default those that have arrived; returns the `tolist` of each."""
        return [self.popleft().read().tolist() for _ in range(self.num_arrived() if number is None else number)]
