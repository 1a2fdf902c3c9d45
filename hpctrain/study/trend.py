"""`Trend`: the time of a step at any size, from the whole steps of measured sizes alone.

The cost of a size is its rank-seconds per sample. Beyond the largest size it grows on as between the last measured
ones: with the logarithm of the ranks in weak scaling, as the depth of a sum does, and with the ranks in strong scaling,
as a fixed time for each step does. It never falls.

The interval reaches from no further loss, to a steeper slope plus a loss that small runs do not show yet.
`benchmarks/published` fits these two margins to published runs, and grades them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import log2
from typing import NamedTuple

import numpy as np

from hpctrain.study.forecast import UNSEEN_LOSS, Range, Scaling, growth

_MOST_SIZES = 3  # a loss often sets in late, so smaller ones would flatten the slope


class MeasuredSize(NamedTuple):
    """The time of a step on so many ranks; `batch_size` is the global one, or 0 if it is not known."""

    ranks: int
    nodes: int
    batch_size: int
    seconds: Range


class Margins(NamedTuple):
    """Of the upper end of an interval: a factor of the slope, and see `UNSEEN_LOSS`."""

    steeper: float = 1.75
    unseen: float = UNSEEN_LOSS


@dataclass(frozen=True)
class Trend:
    """`sizes` ascend. With a single one, it assumes ideal scaling."""

    sizes: Sequence[MeasuredSize]
    mode: Scaling
    margins: Margins = field(default_factory=Margins)

    def batch_size(self, ranks: int) -> int:
        """The samples of a step."""
        nearest = next((size for size in self.sizes if size.ranks >= ranks), self.sizes[-1])
        if self.mode is Scaling.STRONG:
            return nearest.batch_size
        return round(nearest.batch_size * ranks / nearest.ranks)

    def seconds(self, ranks: int) -> Range:
        """Of a step; as measured, if it was."""
        for size in self.sizes:
            if size.ranks == ranks:
                return size.seconds
        factor = self._cost_factor(ranks, self.batch_size(ranks))
        return Range(*(float(cost) / factor for cost in self._cost(ranks)))

    def _cost(self, ranks: int) -> Range:
        smaller = [size for size in self.sizes if size.ranks < ranks]
        larger = [size for size in self.sizes if size.ranks > ranks]
        if not larger:
            return self._extrapolated(ranks)
        after = self._cost_of(larger[0])
        if not smaller:  # fewer ranks lose no more, and perhaps less
            doublings = log2(larger[0].ranks / ranks)
            return Range(after.value, after.low / (1 + 2 * self.margins.unseen * doublings), after.high)
        before = self._cost_of(smaller[-1])
        start = smaller[-1].ranks
        share = self.mode.distance(ranks / start) / self.mode.distance(larger[0].ranks / start)
        value = before.value + share * (after.value - before.value)
        return Range(value, min(before.low, after.low), max(before.high, after.high))

    def _extrapolated(self, ranks: int) -> Range:
        fitted, largest = self._fitted_sizes(), self.sizes[-1]
        last = self._cost_of(largest)
        slope = gain = 0.0
        if len(fitted) > 1:
            distances = [self.mode.distance(size.ranks / largest.ranks) for size in fitted]
            costs = [self._cost_of(size).value / last.value for size in fitted]
            slope = max(0.0, float(np.polyfit(distances, costs, 1)[0]))
            gain = max(0.0, log2(costs[0]) / log2(largest.ranks / fitted[0].ranks))  # as by caches, for each doubling
        distance = self.mode.distance(ranks / largest.ranks)
        return Range(
            last.value * (1 + slope * distance),
            last.low / (ranks / largest.ranks) ** gain,
            last.high * (1 + (self.margins.steeper * slope + self.margins.unseen) * distance),
        )

    def _fitted_sizes(self) -> Sequence[MeasuredSize]:
        """The last ones of the same kind: the step to a full node, and in weak scaling to the network, comes once."""
        largest = self.sizes[-1]
        full = [size for size in self.sizes if size.nodes > 1 or size.ranks >= largest.ranks / largest.nodes]
        with_network = [size for size in full if size.nodes > 1 or self.mode is Scaling.STRONG]
        return next((sizes for sizes in (with_network, full) if len(sizes) > 1), self.sizes)[-_MOST_SIZES:]

    def _cost_of(self, size: MeasuredSize) -> Range:
        factor = self._cost_factor(size.ranks, size.batch_size)
        return Range(*(factor * seconds for seconds in size.seconds))

    def _cost_factor(self, ranks: int, batch_size: int) -> float:
        first = self.sizes[0]
        return growth((first.ranks, first.batch_size), (ranks, batch_size))
