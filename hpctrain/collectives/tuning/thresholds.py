"""Size thresholds: the algorithm for each number of bytes, and the best thresholds for measured times."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

PREFERRED = "native"
LEAST_LEAD = 0.05
"""An algorithm replaces the library's own only if it is faster by this fraction."""
LEAST_GAIN = 0.03
"""The algorithm changes from one size to the next only if this gains at least this fraction."""

Seconds = Mapping[str, Sequence[float | None]]
"""By algorithm, the time at each of some sizes; None where it was not measured."""


@dataclass(frozen=True)
class Thresholds:
    """The algorithm `names[i]` is used up to `bounds[i]` bytes inclusive, the last one above. Bounds are sorted."""

    bounds: tuple[float, ...]
    names: tuple[str, ...]

    def at(self, num_bytes: int) -> str:
        """The algorithm for this number of bytes. Every collective calls this; it takes a tenth of a microsecond."""
        return self.names[bisect_left(self.bounds, num_bytes)]

    def only(self, allowed: Collection[str], otherwise: str) -> Thresholds:
        """The thresholds without algorithms that are not allowed: the next larger one replaces them, or the next
        smaller.

        If none is left, `otherwise` is used for all sizes.
        """
        left = [(bound, name) for bound, name in zip(self.upper_bounds, self.names, strict=True) if name in allowed]
        bounds, names = zip(*left, strict=True) if left else ((math.inf,), (otherwise,))
        return Thresholds(bounds[:-1], names)

    def then(self, last: int, other: Thresholds) -> Thresholds:
        """These thresholds up to `last` bytes inclusive, the others above."""
        mine, others = bisect_left(self.bounds, last), bisect_right(other.bounds, last)
        bounds = (*self.bounds[:mine], last, *other.bounds[others:])
        return Thresholds(bounds, (*self.names[: mine + 1], *other.names[others:]))

    @property
    def upper_bounds(self) -> tuple[float, ...]:
        """The upper bound of every algorithm, infinite for the last."""
        return (*self.bounds, math.inf)


def best_thresholds(sizes: Sequence[int], seconds: Seconds, doubts: Sequence[float] | None = None) -> Thresholds:
    """The thresholds that lose least against the fastest algorithm at every size, ignoring differences within noise.

    The cost of a size is r = log(time / least time) of its algorithm; plus log(1 + LEAST_LEAD) if that is not
    `PREFERRED`; plus log(1 + LEAST_GAIN) if the algorithm differs from that of the size before. With an uncertainty d,
    r is replaced by r^2 / (r + d), which is small for r < d. Dynamic programming (Viterbi's algorithm) finds the
    cheapest sequence. Between two sizes, the threshold is where the times of the two algorithms cross, interpolated on
    logarithmic scales.

    Args:
        sizes: bytes, rising.
        seconds: by algorithm, at each size; at least one algorithm was measured at each size.
        doubts: relative uncertainty of the times at each size; default: 0.
    """
    doubts = doubts or [0.0] * len(sizes)
    names = sorted(seconds, key=lambda name: (name != PREFERRED, name))
    total = dict.fromkeys(names, 0.0)
    came_from: list[dict[str, str]] = []
    for index, doubt in enumerate(doubts):
        least = min(time for times in seconds.values() if (time := times[index]) is not None)
        before = min(names, key=total.__getitem__)
        changed = total[before] + math.log1p(LEAST_GAIN)
        came_from.append({name: name if total[name] <= changed else before for name in names})
        total = {
            name: min(total[name], changed)
            + _loss(seconds[name][index], least, doubt)
            + (0.0 if name == PREFERRED else math.log1p(LEAST_LEAD))
            for name in names
        }
    path = [min(names, key=total.__getitem__)]
    for steps in reversed(came_from[1:]):
        path.append(steps[path[-1]])
    path.reverse()
    changes = [index for index, (name, following) in enumerate(pairwise(path)) if name != following]
    bounds = [_crossing(sizes, seconds, index, path[index], path[index + 1]) for index in changes]
    return Thresholds(tuple(bounds), (*(path[index] for index in changes), path[-1]))


def _loss(time: float | None, least: float, doubt: float) -> float:
    if time is None:
        return math.inf
    ratio = math.log(time / least)
    return ratio and ratio * ratio / (ratio + doubt)


def _crossing(sizes: Sequence[int], seconds: Seconds, index: int, name: str, following: str) -> int:
    """The size between `index` and the next at which `following` becomes as fast as `name`; the middle if there is
    none.
    """
    share = 0.5
    here, there = (_log_ratio(seconds[following][place], seconds[name][place]) for place in (index, index + 1))
    if here is not None and there is not None and here > 0 > there:
        share = here / (here - there)
    return int(sizes[index] * float(sizes[index + 1] / max(sizes[index], 1)) ** share)


def _log_ratio(time: float | None, other: float | None) -> float | None:
    return None if time is None or other is None else math.log(time / other)
