"""Notes when a job loses much time to work that every rank repeats for the whole global batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from time import perf_counter
from typing import TypeVar

T = TypeVar("T")

_NOTED_SECONDS, _NOTED_SHARE = 5.0, 0.2
_START = perf_counter()  # not that of a loader: a slow evaluation may be a small part of the job


class RepeatedWork:
    """Adds up the time that dividing the work would save, and gives its note once."""

    def __init__(self, note: Callable[[str], None], work: str, remedy: str) -> None:
        self._note = note
        self._text = f"every rank {work}, which takes over {_NOTED_SHARE:.0%} of the time: {remedy}"
        self._lost_seconds = 0.0
        self._is_noted = False

    def timed(self, batches: Iterator[T], num_ranks: int) -> Iterator[T]:
        """Yield the batches of a pass. The first may do the work of all, so its time counts only at the end."""
        first_seconds = None
        began = perf_counter()
        for batch in batches:
            if first_seconds is None:
                first_seconds = perf_counter() - began
            else:
                self._add(perf_counter() - began, num_ranks)
            yield batch
            began = perf_counter()
        self._add(first_seconds or 0.0, num_ranks)

    def _add(self, seconds: float, num_ranks: int) -> None:
        self._lost_seconds += seconds * (1 - 1 / num_ranks)
        if not self._is_noted and self._lost_seconds > max(_NOTED_SECONDS, _NOTED_SHARE * (perf_counter() - _START)):
            self._is_noted = True
            self._note(self._text)
