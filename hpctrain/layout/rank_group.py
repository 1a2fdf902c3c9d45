"""What ranks need before they depend on each other: gather a value, and fail together."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, TypeVar, cast

from hpctrain.errors import HpctrainError

T = TypeVar("T")

FAN_IN = 8
"""Ranks whose values are merged in one node of a tree."""


class Gather(Protocol):
    """Called by every rank with its value; returns the values of all, in rank order, on every rank."""

    def __call__(self, value: T, /) -> list[T]:
        """With one process: `[value]`."""


class ReduceObjects(Protocol):
    """`reduce_objects` of a communicator."""

    def __call__(self, value: T, merge: Callable[[T, T], T], fan_in: int, /) -> T:
        """With one process: `value`."""


class ShiftObjects(Protocol):
    """`shift_objects` of a communicator."""

    def __call__(self, value: T, distance: int, /) -> T:
        """See `RankGroup.shifted`."""


@dataclass(frozen=True)
class _Raised:
    """Travels in place of a result, which may itself be an error."""

    error: HpctrainError


@dataclass(frozen=True)
class RankGroup:
    """The place of this rank among those that work together."""

    rank: int
    size: int
    gather: Gather
    reduce: ReduceObjects | None = None  # without it, every rank gathers all values to merge them
    shift: ShiftObjects | None = None  # without it, every rank gathers all values to take one

    def each(self, work: Callable[[], T]) -> T:
        """Run a function on every rank and return this rank's result. All ranks must call.

        If it fails on some ranks, every rank raises the error of the first of them: so all end with one message, and no
        rank waits for others.
        """
        result: list[T] = []
        self.collect(lambda: result.append(work()))
        return result[0]

    def collect(self, work: Callable[[], T]) -> list[T]:
        """Run a function on every rank and return the results of all, in rank order. Errors: see `each`."""
        outcome: T | _Raised
        try:
            outcome = work()
        except HpctrainError as error:
            outcome = _Raised(error)
        outcomes = self.gather(outcome)
        for of_rank in outcomes:
            if isinstance(of_rank, _Raised):
                raise of_rank.error
        return cast(list[T], outcomes)

    def merged(self, work: Callable[[], T], merge: Callable[[T, T], T], fan_in: int = FAN_IN) -> T:
        """Run a function on every rank and return the results, merged in rank order. All ranks must call."""
        if self.reduce:
            return self.reduce(self.each(work), merge, fan_in)
        return functools.reduce(merge, self.collect(work))

    def shifted(self, value: T, distance: int) -> T:
        """Send a value `distance` ranks ahead in a ring, and return the one from as far behind. All ranks must call."""
        if self.shift:
            return self.shift(value, distance)
        return self.gather(value)[(self.rank - distance) % self.size]

    def once(self, work: Callable[[], T]) -> T:
        """Run a function on rank 0, and return its result or raise its error on every rank. All ranks must call."""
        return cast(T, self.collect(lambda: None if self.rank else work())[0])


ALONE = RankGroup(0, 1, lambda value: [value])
"""The group of this process alone."""
