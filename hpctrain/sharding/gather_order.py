"""`GatherOrder`: learns in which order a rank gathers its buckets, so that ranks can agree on many gathers at once.

    first steps    meet, gather 3 | meet, gather 2 | meet, gather 1 | meet, gather 0
    later steps    meet, gather 3 |       gather 2 |       gather 1 |       gather 0

A *series* is a run of gathers in one phase, such as a forward pass, without another collective of the group between
them. If a series has repeated, a rank proposes it when the hosts meet for its first gather. If all propose the same,
each has promised its launches, and makes them without further meetings.

A rank that then needs something else first makes the promised launches, and discards the weights. So the launches of
all ranks always match, whatever their models do, and their next meeting shows whether they can go on together.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass
from typing import NamedTuple

from hpctrain.collectives.bounded_cache import BoundedCache

NO_BUCKET = -1
_MOST_SERIES = 4096
_MOST_REPEATS = 64  # that a series needs before it is proposed
_MOST_GATHERS_PER_BUCKET = 4  # in a series; otherwise that of a long evaluation might never end


class Turn(NamedTuple):
    """What a rank launches when it begins to use a `bucket`: the gather of another one, and then reductions."""

    bucket: int
    prefetched: int
    reduced: tuple[int, ...]


class GatherPhase(NamedTuple):
    """Where a rank is in its step. `gradients` stands for the reductions that it expects; None outside of a pass."""

    is_backward: bool
    gradients: int | None


class _Place(NamedTuple):
    """The last two buckets that were gathered, and whether the last one was in backward."""

    previous: int = NO_BUCKET
    bucket: int = NO_BUCKET
    is_backward: bool = False


_Gather = tuple[int, tuple[int, ...]]  # `bucket` and `reduced` of a turn


@dataclass
class _Series:
    """The gathers that have followed a certain start the last `num_repeats` times."""

    gathers: list[_Gather]
    num_repeats: int = 0
    needed_repeats: int = 2


class GatherOrder:
    """The past of one rank; it does not communicate.

    Attributes:
        promised: the turns that all ranks have agreed on, and that this one has not made yet.
    """

    def __init__(self, num_buckets: int) -> None:
        self.promised: deque[Turn] = deque()
        self._longest = _MOST_GATHERS_PER_BUCKET * num_buckets
        self._place = _Place()
        self._successors: dict[_Place, int] = {}
        self._known: BoundedCache[Hashable, _Series] = BoundedCache(_MOST_SERIES)
        self._series = _Series([])
        self._gathers: list[_Gather] = []  # of the current series so far
        self._phase = GatherPhase(is_backward=False, gradients=None)

    def expected_after(self, bucket: int, *, is_backward: bool) -> int:
        """The bucket that came next when this one was last gathered at this place, or NO_BUCKET."""
        return self._successors.get(_Place(self._place.bucket, bucket, is_backward), NO_BUCKET)

    def propose(self, bucket: int, phase: GatherPhase, *, builds_graph: bool) -> tuple[Turn, ...]:
        """The turns that are expected after the gather of `bucket`, if it begins a series that has repeated."""
        has_room = 0 < len(self._gathers) < self._longest
        if has_room and phase == self._phase and bucket != self._gathers[0][0]:
            return ()
        self.end_series()
        self._phase = phase
        start = self._place.bucket, bucket, phase, builds_graph
        if start not in self._known:
            self._known[start] = _Series([])
        series = self._series = self._known[start]
        if series.num_repeats < series.needed_repeats or len(series.gathers) < 2:
            return ()
        if phase.is_backward and phase.gradients is None:
            # A series of autograd.grad() has no reductions. A pass that followed it would keep all its gradients.
            return ()
        buckets = [number for number, _ in series.gathers]
        buckets.append(self._successors.get(_Place(buckets[-2], buckets[-1], phase.is_backward), NO_BUCKET))
        pairs = zip(series.gathers[1:], buckets[2:], strict=True)
        return tuple(Turn(number, following, reduced) for (number, reduced), following in pairs)

    def record(self, turn: Turn, *, is_backward: bool) -> None:
        """This rank has made the turn."""
        self._successors[self._place] = turn.bucket
        self._place = _Place(self._place.bucket, turn.bucket, is_backward)
        self._gathers.append((turn.bucket, turn.reduced))

    def depart(self) -> list[Turn]:
        """Returns the promised turns, which the caller must launch in vain. Their series is then proposed later."""
        turns = [*self.promised]
        self.promised.clear()
        self._series.needed_repeats = min(2 * self._series.needed_repeats, _MOST_REPEATS)
        return turns

    def end_series(self) -> None:
        """The next gather begins another series."""
        if not self._gathers:
            return
        if self._gathers != self._series.gathers:
            self._series.gathers = self._gathers
            self._series.num_repeats = 0
        self._series.num_repeats += 1
        self._gathers = []

    def end_pass(self) -> None:
        """No gather follows the last one."""
        self.end_series()
        self._successors.pop(self._place, None)
        self._place = _Place()
