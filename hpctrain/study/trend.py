"""`Trend`: the time of a step at any size, from the whole steps of measured sizes alone.

The cost of a size is its rank-seconds per sample. Beyond the largest size it grows on as between the last measured
ones: with the logarithm of the ranks in weak scaling, as the depth of a sum does, and with the ranks in strong scaling,
as a fixed time for each step does. It never falls.

The interval leans to the slow side, because losses set in late and gains do not last. Its upper end adds a loss that
small runs do not show yet, and lets the cost drift as a random walk, by as much as it changed between the last sizes.
Its lower end is never below a measured cost. `benchmarks/published` fits `DRIFT_FACTOR`, and grades the intervals.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import exp, log2, sqrt
from typing import NamedTuple

import numpy as np

from hpctrain.study.forecast import UNSEEN_LOSS, Range, Scaling, growth

_MOST_SIZES = 3  # a loss often sets in late, so smaller ones would flatten the slope
_UNSEEN_LOSSES = {Scaling.WEAK: 0.06, Scaling.STRONG: 0.015}  # shares of the cost, for each `Scaling.distance`
_LEAST_SCATTER = 0.02  # a single run has noise that it cannot show
_MOST_CHANGE = 1.0  # of the logarithm of the cost in a doubling, so that absurd times cannot overflow
DRIFT_FACTOR = 4.0
COVERAGE = {Scaling.WEAK: 0.95, Scaling.STRONG: 0.88}
"""The share of published times inside their intervals, each with a `DRIFT_FACTOR` from the other sources."""


def coverage_text(mode: Scaling) -> str:
    """The sentence that goes with a forecast by the trend."""
    return (
        f"In {mode.value} scaling, the trend's interval held {COVERAGE[mode]:.0%} of other trainers' published times, "
        "forecast from runs on several nodes."
    )


class MeasuredSize(NamedTuple):
    """The time of a step on so many ranks; `batch_size` is the global one, or 0 if it is not known."""

    ranks: int
    nodes: int
    batch_size: int
    seconds: Range


@dataclass(frozen=True)
class Trend:
    """`sizes` ascend. With a single one, it assumes ideal scaling."""

    sizes: Sequence[MeasuredSize]
    mode: Scaling
    drift_factor: float = DRIFT_FACTOR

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
            return Range(after.value, after.low / (1 + 2 * UNSEEN_LOSS * doublings), after.high)
        before = self._cost_of(smaller[-1])
        start = smaller[-1].ranks
        share = self.mode.distance(ranks / start) / self.mode.distance(larger[0].ranks / start)
        value = before.value + share * (after.value - before.value)
        return Range(value, min(before.low, after.low), max(before.high, after.high))

    def _extrapolated(self, ranks: int) -> Range:
        fitted, largest = self.fitted_sizes(), self.sizes[-1]
        last = self._cost_of(largest)
        slope = 0.0
        if len(fitted) > 1:
            distances = [self.mode.distance(size.ranks / largest.ranks) for size in fitted]
            costs = [self._cost_of(size).value / last.value for size in fitted]
            slope = max(0.0, float(np.polyfit(distances, costs, 1)[0]))
        distance = self.mode.distance(ranks / largest.ranks)
        expected = 1 + slope * distance
        slow = (expected + _UNSEEN_LOSSES[self.mode] * distance) * self._drift(ranks)
        return Range(last.value * expected, self._lowest_cost(), last.high * slow)

    def _drift(self, ranks: int) -> float:
        """A factor of the upper end. Loss, scatter and distance raise it, and more sizes lower it."""
        sizes = self._full_sizes()
        recent = sizes[-_MOST_SIZES:]
        changes = np.diff(np.log([self._cost_of(size).value for size in recent]))
        measured_doublings = max(1.0, log2(recent[-1].ranks / recent[0].ranks))  # close sizes would magnify noise
        change = min(np.abs(changes).sum() / measured_doublings, _MOST_CHANGE)
        return exp(self.drift_factor * change * sqrt(log2(ranks / recent[-1].ranks) / len(sizes)))

    def _lowest_cost(self) -> float:
        """The largest size may have been slow by chance, by as much as the cost fell between two recent sizes."""
        costs = [self._cost_of(size) for size in self._full_sizes()[-_MOST_SIZES:]]
        dip = min([1.0, *(after.value / before.value for before, after in pairwise(costs))])
        return max(costs[-1].low * dip / (1 + _LEAST_SCATTER), min(cost.low for cost in costs))

    def _full_sizes(self) -> Sequence[MeasuredSize]:
        """Those that fill a node, if two do: the step to a full node comes once."""
        largest = self.sizes[-1]
        full = [size for size in self.sizes if size.nodes > 1 or size.ranks >= largest.ranks / largest.nodes]
        return full if len(full) > 1 else self.sizes

    def fitted_sizes(self) -> Sequence[MeasuredSize]:
        """The last ones of the same kind: in weak scaling, the step to the network comes once too."""
        full = self._full_sizes()
        with_network = [size for size in full if size.nodes > 1 or self.mode is Scaling.STRONG]
        return (with_network if len(with_network) > 1 else full)[-_MOST_SIZES:]

    def _cost_of(self, size: MeasuredSize) -> Range:
        factor = self._cost_factor(size.ranks, size.batch_size)
        return Range(*(factor * seconds for seconds in size.seconds))

    def _cost_factor(self, ranks: int, batch_size: int) -> float:
        first = self.sizes[0]
        return growth((first.ranks, first.batch_size), (ranks, batch_size))
