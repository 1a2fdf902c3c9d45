"""Gathering of Python objects by messages, in ceil(log2 p) steps.

In most calls all ranks but the first have the same value: no error, no news, or nothing to broadcast. Equal values
travel once in a message, so such a call has at most two in each, however many ranks there are.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from hpctrain.comm.communicator import Request
from hpctrain.layout.partners import children, parent

T = TypeVar("T")

_Runs = list[tuple[bytes, int]]
"""The pickled values of consecutive ranks, each with the number of ranks in a row that have it."""


class ObjectGather(NamedTuple):
    """For rank `rank` of `size`.

    Attributes:
        send: starts to send a message to a rank.
        receive: waits for the next message of a rank, which may have any length.
    """

    rank: int
    size: int
    send: Callable[[bytes, int], Request]
    receive: Callable[[int], memoryview]

    def gather(self, value: T, root: int | None) -> list[T]:
        """See `Communicator.gather_objects`."""
        own = [(pickle.dumps(value, pickle.HIGHEST_PROTOCOL), 1)]
        runs = self._to_all(own) if root is None else self._to_root(own, root)
        if not runs:
            return []
        num_before_first = (self.size - self.rank) % self.size
        runs = _joined(_cut(runs, num_before_first, self.size), _cut(runs, 0, num_before_first))
        first, common = runs[0][0], runs[-1][0]
        if len(runs) == 1 or runs[1:] == [(common, self.size - 1)]:
            return [pickle.loads(first), *[pickle.loads(common)] * (self.size - 1)]
        return [pickle.loads(pickled) for pickled, count in runs for _ in range(count)]

    def _to_all(self, runs: _Runs) -> _Runs:
        """Bruck's all-gather: in each step, a rank learns the values of as many further ranks as it knows."""
        known = 1
        while known < self.size:
            departure = self._send(_cut(runs, 0, self.size - known), (self.rank - known) % self.size)
            runs = _joined(runs, pickle.loads(self.receive((self.rank + known) % self.size)))
            departure.wait()
            known *= 2
        return runs

    def _to_root(self, runs: _Runs, root: int) -> _Runs:
        """Up a binomial tree; empty on other ranks."""
        place = (self.rank - root) % self.size
        for child in reversed(children(place, self.size)):
            runs = _joined(runs, pickle.loads(self.receive((child + root) % self.size)))
        if not place:
            return runs
        self._send(runs, (parent(place) + root) % self.size).wait()
        return []

    def _send(self, runs: _Runs, dest: int) -> Request:
        distinct = {pickled: pickled for pickled, _ in runs}  # pickle writes an object once
        shared = [(distinct[pickled], count) for pickled, count in runs]
        return self.send(pickle.dumps(shared, pickle.HIGHEST_PROTOCOL), dest)


def _cut(runs: _Runs, start: int, stop: int) -> _Runs:
    """The part for these of its ranks."""
    part, first = [], 0
    for pickled, count in runs:
        if (num_inside := min(first + count, stop) - max(first, start)) > 0:
            part.append((pickled, num_inside))
        first += count
    return part


def _joined(left: _Runs, right: _Runs) -> _Runs:
    if left and right and left[-1][0] == right[0][0]:
        return [*left[:-1], (left[-1][0], left[-1][1] + right[0][1]), *right[1:]]
    return left + right
