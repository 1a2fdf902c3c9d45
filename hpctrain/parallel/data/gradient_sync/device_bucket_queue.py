"""`DeviceBucketQueue`: all ranks launch each bucket between the same two other calls of a backward pass.

NCCL may deadlock if ranks launch in different orders, also on different communicators, and any launch may block its
host until the peers arrive. But a rank that leaves a parameter unused fills its buckets later than the others:

    rank 0    bucket 0 is full     SyncBatchNorm     bucket 1 is full
    rank 1                         SyncBatchNorm     bucket 1 is full     the pass ends without bucket 0

So each bucket has a turn: the number of other collectives before it. Ranks learn the turns from earlier passes, and
then need no meeting within a pass. Without other collectives all turns are 0, and a bucket starts when it is full. A
bucket that is not full when its turn ends is late: this rank sends zeros, and all send it again after the pass.

The launches of an older model count as other collectives for a newer one, but not the reverse.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from itertools import count
from weakref import WeakMethod, ref

import numpy as np

from hpctrain.collectives.call_watchers import WATCHERS, announce
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op

_AFTER_THE_PASS = 2**62  # a turn that never comes
_PASSES_REMEMBERED = 32  # so that a rare collective, such as one for a log, does not delay buckets for ever


class _Launching(threading.local):
    """Holds the number of the queue whose bucket this thread is launching."""

    number = -1


_LAUNCHING = _Launching()
_NUMBERS = count()


class DeviceBucketQueue:
    """Starts the buckets of a pass in the order of their numbers. Implements `CallWatcher`.

    Attributes:
        late: the buckets for which this rank has sent zeros in this pass.
    """

    def __init__(self, group: Group, start: Callable[[int], None], start_zeros: Callable[[int], None]) -> None:
        """Both functions launch the exchange of a bucket; the second one leaves its gradients alone."""
        self._number = next(_NUMBERS)
        self._group = group
        self._ranks = set(group.calls.world_ranks)
        self._start = start
        self._start_zeros = start_zeros
        self._turns: list[int] = []  # by bucket, the same on all ranks
        self._needed: list[int] = []  # the latest turn in which each was filled in recent passes of this rank
        self._num_passes = 0
        self._ending_thread: int | None = None
        self._reset()

    def _reset(self) -> None:
        self.late: list[int] = []
        self._full: set[int] = set()
        self._num_started = 0
        self._turn = 0
        self._is_turn_over = False

    def open(
        self, num_buckets: int, is_sending: Callable[[], bool], in_step: Sequence[Group], *, learns_first: bool
    ) -> None:
        """Take turns with other calls from now on.

        Args:
            num_buckets: of the model.
            is_sending: a method that says whether this thread is in a backward pass that sends these buckets.
            in_step: groups whose ranks make the same pass together, so that their calls need no turns.
            learns_first: whether the buckets of the first pass wait for its end.
        """
        self._is_sending = WeakMethod(is_sending)
        self._in_step = [set(group.calls.world_ranks) for group in in_step]
        self._turns = [_AFTER_THE_PASS if learns_first else 0] * num_buckets
        self._needed = [0] * num_buckets
        WATCHERS.append(ref(self, WATCHERS.remove))

    def fill(self, bucket: int) -> None:
        """Note that a bucket is full, and start those whose turn it is."""
        self._note_full(bucket)
        while self._num_started in self._full and self._is_next_due():
            self._start_next()

    def before_call(self, ranks: Sequence[int], *, is_collective: bool) -> None:
        """End the turn. Only a collective of all replicas begins the next: ranks could not count others alike."""
        if self._number <= _LAUNCHING.number:
            return
        is_sending = self._is_sending()
        if self._ending_thread != threading.get_ident() and not (is_sending and is_sending()):
            return
        if any(group.issuperset(ranks) for group in self._in_step):
            return
        while self._num_started < len(self._turns) and self._is_next_due():
            self._start_next()
        self._is_turn_over = not (is_collective and self._ranks.issubset(ranks))
        if not self._is_turn_over:
            self._turn += 1

    def start_all(self) -> None:
        """Start the remaining buckets, after the pass."""
        for bucket in set(range(len(self._turns))) - self._full:
            self._note_full(bucket)
        # Older models launch what is due first, as ranks with full buckets have done, and this one still takes turns.
        self._ending_thread = threading.get_ident()
        try:
            announce(self._group.calls.world_ranks, is_collective=True, until=self)
        finally:
            self._ending_thread = None
        while self._num_started < len(self._turns):
            self._start_next()

    def end_pass(self, *, any_late: bool) -> list[int]:
        """Learn the turns, and return the buckets that were late on some rank. All ranks, after `start_all`."""
        self._num_passes += 1
        # The first pass holds its buckets back, so only the second one shows when they are full.
        forgets = self._num_passes <= 2 or self._num_passes % _PASSES_REMEMBERED == 0
        repeated: list[int] = []
        if any_late or (forgets and any(self._turns)):
            are_late = np.isin(range(len(self._turns)), self.late)
            needed, are_late = self._group.all_reduce(np.array([self._needed, are_late], np.int64), Op.MAX)
            self._turns = (needed if forgets else np.maximum(needed, self._turns)).tolist()
            repeated = np.flatnonzero(are_late).tolist()
        if forgets:
            self._needed = [0] * len(self._turns)
        self._reset()
        return repeated

    def _note_full(self, bucket: int) -> None:
        self._full.add(bucket)
        self._needed[bucket] = max(self._needed[bucket], self._turn + self._is_turn_over)

    def _is_next_due(self) -> bool:
        return self._turns[self._num_started] <= self._turn and not self._is_turn_over

    def _start_next(self) -> None:
        bucket = self._num_started
        outer_number = _LAUNCHING.number
        _LAUNCHING.number = self._number
        try:
            if bucket in self._full:
                self._start(bucket)
            else:
                self._start_zeros(bucket)
                self.late.append(bucket)
        finally:
            _LAUNCHING.number = outer_number
        self._num_started += 1
