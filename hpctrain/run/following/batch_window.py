"""`BatchWindow`: the batches of an iterator that a script may be computing with.

That is the newest, unless the script reads several before it uses one: to collect a group, or to fill a queue.
"""

from __future__ import annotations

from collections import deque

from hpctrain.run.loading.batch_source import LoadedBatch

_MOST_BATCHES = 256


class BatchWindow:
    """A use is a mean, a sum or the like. A burst is a series of reads without a use or a step between them.

    Attributes:
        size: the number of batches that the script may have. It is the same on all ranks.
        only: the newest batch, if the script can have no other.
    """

    def __init__(self, *, has_queue: bool) -> None:
        """`has_queue`: whether batches go through an iterator of the script, which passes them on in order."""
        self.has_queue = has_queue
        self.recent: deque[LoadedBatch] = deque(maxlen=_MOST_BATCHES)
        self.size = 0
        self.only: LoadedBatch | None = None
        self._first_bursts: list[int] = []
        self._burst = 0
        self._clock = self._num_uses = 0  # when this burst began
        self._uses_per_batch = 0.0
        self._is_exhausted = False

    def add(self, batch: LoadedBatch | None, clock: int, num_uses: int) -> None:
        """The script gets this batch; None at the end of a pass."""
        if clock != self._clock and self._burst:
            if len(self._first_bursts) < 2:
                self._first_bursts.append(self._burst)
            is_filling = self.has_queue and len(self._first_bursts) == 1
            self._uses_per_batch = (num_uses - self._num_uses) / (1 if is_filling else self._burst)
            self._burst = 0
        self._clock, self._num_uses = clock, num_uses
        self._is_exhausted = batch is None
        if batch:
            self._burst += 1
            sizes = batch.num_samples, batch.global_size
            self.recent.append(LoadedBatch(None, *sizes, batch.is_last, None, batch.places, 0, batch.may_be_empty))
        first, second = [*self._first_bursts, self._burst, self._burst][:2]
        self.size = self._burst + max(first - max(second, 1), 0)
        self.only = self.recent[-1] if batch and self.size == 1 else None

    def leave_out(self, since: int, clock: int, num_uses: int) -> None:
        """The uses from `since` to `clock` were of another pass, so a queue may still be filling."""
        has_no_step = clock - since == num_uses - self._num_uses
        if not self._first_bursts and self._clock == since and has_no_step:
            self._clock, self._num_uses = clock, num_uses

    def close(self) -> None:
        """The script has no more of these batches."""
        self._is_exhausted, self._uses_per_batch = True, 0.0
        self.only = None
        self.recent.clear()

    @property
    def is_wide(self) -> bool:
        """Whether the script is known to use batches after it has read later ones."""
        return bool(self._uses_per_batch) and self._first_bursts[0] > 1

    def candidates(self, num_rows: int | None, num_uses: int) -> list[LoadedBatch]:
        """Those that values with this many rows may belong to, oldest first."""
        if self.only:
            return [self.only]
        second = [*self._first_bursts, self._burst, self._burst][1]
        size = self.size
        num_used = int((num_uses - self._num_uses) / (self._uses_per_batch or 1))
        if self._is_exhausted and (not self.is_wide or num_used >= size):
            return []
        batches = [*self.recent][-size:]
        fitting = [batch for batch in batches if batch.num_rows == num_rows]

        # A queue or a group is used in order, so the number of uses tells whose turn it is.
        is_queue = self.has_queue and (second <= 1 or not self._first_bursts)
        is_group = size == self._burst and self._uses_per_batch == 1 and self.is_wide
        if is_queue and self._first_bursts and not self._is_exhausted:
            num_used = self._burst - 1  # the iterator has dropped the others
        is_counted = bool(self._first_bursts) or num_used == 0
        if (is_queue or is_group) and is_counted and num_used < len(batches):
            in_turn = batches[num_used]
            if not fitting or any(batch is in_turn for batch in fitting):
                return [in_turn]
        return fitting if fitting or self._is_exhausted else batches
