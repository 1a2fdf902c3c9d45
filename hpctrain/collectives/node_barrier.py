"""Barrier for the ranks of a node, with counters in shared memory instead of messages, with and without MPI.

    rank 0   [ 41, fingerprint ]        each rank writes on its own cache line how often it has arrived, and for which
    rank 1   [ 41, fingerprint ]        collective (its fingerprint), and continues when all have written the same
    rank 2   [ 40, fingerprint ]  <-- the others wait

Count and fingerprint are stored in one word, because each access to a cache line that another core has just used takes
a tenth of a microsecond.

Steps: 1, every rank polls all others. Each line has one writer, so no locks are needed. A waiting rank yields its core
after a few polls, and sleeps after a millisecond. MPI's own barriers poll continuously: see
`docs/architecture.md`.

If ranks share cores, polling takes time from other ranks. Then only the first rank may poll, do something for all, and
release them (`lead`); the others only poll the first rank (`follow`). Steps: 2.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from os import sched_yield
from platform import machine
from typing import Any, NoReturn

import numpy as np

from hpctrain.base.fence import Fence
from hpctrain.collectives.agreement import DifferentCallsError
from hpctrain.collectives.combine import divisor_of
from hpctrain.comm.background import Condition
from hpctrain.comm.backoff import Backoff
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.comm.operation import Op
from hpctrain.errors import CommunicationError

SLOT_BYTES = 4096
"""Arrays up to this size are combined within a barrier, by `NodeBarrier.with_sum`."""

_LINE_BYTES = 64  # a cache line
_ORDERED = ("x86_64", "AMD64")  # processors that keep the order of stores, and of loads, without fences
_YIELDS = range(200)  # a fraction of a millisecond, before the first look at the clock
_POLLS_TO_PROGRESS = 1000  # polls between two calls that make progress on a task
_LED, _AGREED = 2, 3  # words of a line: how often its rank has led, and has led without error. Before them are two for
# arrivals, which take turns: a rank may be one barrier ahead of another that still polls.
_FINGERPRINT_BITS = 23  # of such a word; the others count, for two months of a barrier each 5 microseconds
_FINGERPRINT = (1 << _FINGERPRINT_BITS) - 1


class NodeBarrier:
    """The barrier of all ranks of `comm`, which must all create it."""

    def __init__(
        self,
        comm: Communicator,
        num_spins: int,
        on_difference: Callable[[], object] = lambda: None,
        slot_bytes: int = 0,
    ) -> None:
        """For the ranks of one node, which poll `num_spins` times before they yield their core.

        `on_difference` is called on all of them, before the error, where their fingerprints differ. Each rank has two
        slots of `slot_bytes` for `with_sum`, which take turns like the words for arrivals.
        """
        self._comm = comm
        segments = comm.shared_memory(_LINE_BYTES + 2 * slot_bytes, "a barrier")
        self._lines = [segment[:_LINE_BYTES].view(np.int64).data for segment in segments]
        self._slots = [segment[_LINE_BYTES:].reshape(2, slot_bytes) for segment in segments]
        self._own, self._first = self._lines[comm.rank], self._lines[0]
        self._others = [line for line in self._lines if line is not self._own]
        self._spins = range(num_spins)
        self._count = self._polls = 0
        self._on_difference = on_difference
        self._fence = None if machine() in _ORDERED else Fence()

    def wait(self, fingerprint: int = 0) -> None:
        """Return when all ranks have called this equally often. All ranks, one thread of each.

        Data that a rank wrote to shared memory before are visible to the others afterwards. Raises CommunicationError
        on all ranks if their fingerprints differ: each rank then sees a different one.
        """
        if self._others:
            self.leave(*self.arrive(fingerprint))

    def with_sum(self, fingerprint: int, length: int, dtype: np.dtype[Any], op: Op) -> Callable[[np.ndarray], None]:
        """A `wait` that also combines an array of all ranks in place, in the order of ranks: an all-reduce.

        For at least two ranks, and contiguous arrays of `length` numbers of `dtype` that fit into a slot. `arrive` is
        repeated here, and `leave` only called if a rank is late: Python calls take longer than the sum.
        """
        parts = [[slots[turn, : length * dtype.itemsize].view(dtype) for slots in self._slots] for turn in (0, 1)]
        turns = [(its[self._comm.rank], its[0], its[1], its[2:]) for its in parts]
        line, others, spins, fence, combine = self._own, self._others, self._spins, self._fence, op.ufunc
        divisor = divisor_of(op, self._comm.size, dtype)
        undivided = np.empty(length, dtype)  # NumPy takes half a microsecond longer to divide a single number in place
        fingerprint &= _FINGERPRINT

        def all_reduce(buffer: np.ndarray) -> None:
            flat = buffer if buffer.ndim == 1 else buffer.reshape(-1)
            count = self._count = self._count + 1
            turn = count & 1
            own, first, second, more = turns[turn]
            own[...] = flat
            if fence is not None:
                fence()
            line[turn] = arrival = count << _FINGERPRINT_BITS | fingerprint
            for other in others:
                for _ in spins:
                    if other[turn] == arrival:
                        break
                else:
                    self.leave(turn, arrival)
            if fence is not None:
                fence()
            total = flat if divisor is None else undivided
            combine(first, second, out=total)
            for part in more:
                combine(total, part, out=total)
            if divisor is not None:
                np.divide(total, divisor, flat)

        return all_reduce

    def leave(self, turn: int, arrival: int) -> None:
        """The second half of `wait`, after `arrive`, whose result it takes."""
        differs = False
        for other in self._others:
            if other[turn] != arrival:
                self._wait_for(other, turn, arrival & ~_FINGERPRINT)
                differs = differs or other[turn] != arrival
        if self._fence is not None:
            self._fence()
        if differs:  # raised after all have arrived: else this rank could be two barriers ahead of one that still polls
            self._own[_LED] = self._count  # without work, for those that follow
            self._refuse()

    def steps(self) -> Steps[None]:
        """`wait` for a task in the background, without a fingerprint.

        Raises CommunicationError if a rank that has not arrived has ended.
        """
        turn, arrival = self.arrive(0)
        if not self._have_arrived(turn, arrival):
            yield Condition(partial(self._have_arrived, turn, arrival))
        if self._fence is not None:
            self._fence()

    def _have_arrived(self, turn: int, least: int) -> bool:
        for rank, line in enumerate(self._lines):
            if line[turn] < least:
                self._polls += 1
                if self._polls % _POLLS_TO_PROGRESS == 0:
                    self._comm.progress(rank)
                    return bool(line[turn] >= least and self._have_arrived(turn, least))
                return False
        return True

    def lead(self, fingerprint: int, work: Callable[[], object]) -> None:
        """Run `work` after all ranks have arrived, then release them.

        Called by the first rank, while all others call `follow`.

        Raises CommunicationError on all of them, without running `work`, if their fingerprints differ.
        """
        self.wait(fingerprint)
        self.release(work)

    def release(self, work: Callable[[], object]) -> None:
        """The second half of `lead`, after `wait`. If `work` raises an error, the others raise CommunicationError."""
        try:
            work()
            self._own[_AGREED] = self._count
        except BaseException:
            self._on_difference()
            raise
        finally:
            if self._fence is not None:
                self._fence()
            self._own[_LED] = self._count

    def follow(self, fingerprint: int) -> None:
        """Return after the first rank has done its work for all; see `lead`."""
        self.arrive(fingerprint)
        count = self._count
        if self._first[_LED] < count:
            self._wait_for(self._first, _LED, count)
        if self._fence is not None:
            self._fence()
        if self._first[_AGREED] != count:
            self._refuse()

    def _refuse(self) -> NoReturn:
        self._on_difference()
        raise DifferentCallsError.of_fingerprints()

    def arrive(self, fingerprint: int) -> tuple[int, int]:
        """The first half of `wait`, which does not wait: count this rank. No other call may come before `leave`.

        Returns which of two words was written, and its value.
        """
        count = self._count = self._count + 1
        turn, arrival = count & 1, count << _FINGERPRINT_BITS | fingerprint & _FINGERPRINT
        if self._fence is not None:
            self._fence()
        self._own[turn] = arrival
        return turn, arrival

    def _wait_for(self, other: memoryview, word: int, count: int) -> None:
        for _ in self._spins:
            if other[word] >= count:
                return
        for _ in _YIELDS:
            sched_yield()
            if other[word] >= count:
                return
        backoff = Backoff()
        while other[word] < count and not backoff.sleeps:
            backoff.pause()
        if other[word] < count:
            self._wait_long(other, word, count, backoff)

    def _wait_long(self, other: memoryview, word: int, count: int, backoff: Backoff) -> None:
        """Messages make progress meanwhile, because the other rank may wait for one of them before it arrives."""
        rank = next(rank for rank, line in enumerate(self._lines) if line is other)
        while other[word] < count:
            try:
                self._comm.progress(rank)
            except CommunicationError:
                if other[word] < count:  # otherwise the other rank arrived before it ended
                    raise
            backoff.pause()
