"""Schedule of averages: at fixed or growing intervals, for the whole model or for fragments in turn.

    sync_every = 4, fragments = 2       step   1  2  3  4  5  6  7  8
                                        part 0    x           x
                                        part 1          x           x

Growing intervals: Lin et al. 2020, "Don't use large mini-batches, use local SGD". Fragments in turn: Douillard et al.
2025, "Streaming DiLoCo with overlapping communication".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod

import numpy as np

from hpctrain.parallel.trainable import Places

_NEVER = 2**62  # a number of steps that is never reached


class SyncSchedule:
    """Counts steps until the next average. The same on all ranks.

    Attributes:
        counts: int64, for each fragment the steps until its next average, and the number of its averages. This is its
            whole state: write earlier numbers here to restore it.
    """

    def __init__(self, sync_every: int, growth: float, num_fragments: int) -> None:
        """The first averages of fragments are `sync_every / num_fragments` steps apart, the last one at `sync_every`.

        After a fragment's k-th average, the next one is round(sync_every * growth^k) steps away.
        """
        self._sync_every = sync_every
        self._growth = growth
        first = [-(-(number + 1) * sync_every // num_fragments) for number in range(num_fragments)]  # rounded up
        self.counts = np.array([first, np.zeros(num_fragments)], np.int64).T.copy()

    def advance(self) -> Sequence[int]:
        """Count one more step; returns the fragments to average now, in order."""
        self.counts[:, 0] -= 1
        due: list[int] = np.flatnonzero(self.counts[:, 0] == 0).tolist()
        for number in due:
            self.counts[number, 1] += 1
            self.counts[number, 0] = self._interval(int(self.counts[number, 1]))
        return due

    def _interval(self, num_averages: int) -> int:
        return round(min(self._sync_every * self._growth**num_averages, _NEVER))


@dataclass(frozen=True)
class FragmentPart:
    """Consecutive parameters of one bucket.

    Attributes:
        bucket: its number.
        start, stop: elements of the bucket.
        places: of each parameter, where it starts, counted from `start`, and its shape.
    """

    bucket: int
    start: int
    stop: int
    places: Places


def cut_fragments(buckets: Sequence[Places], num_fragments: int) -> list[list[FragmentPart]]:
    """The parts of each fragment; every parameter is in exactly one part.

    Parameters keep their order. No fragment is longer than the length of the model divided by `num_fragments`, plus one
    parameter. If there are few parameters, or their sizes differ a lot, some fragments are empty.
    """
    total = sum(prod(shape) for places in buckets for _, shape in places)
    fragments: list[list[FragmentPart]] = [[] for _ in range(num_fragments)]
    done = 0
    for number, places in enumerate(buckets):
        found: dict[int, list[tuple[int, Sequence[int]]]] = {}
        for start, shape in places:
            middle = 2 * done + prod(shape)  # middle of the parameter, in half elements
            found.setdefault(min(middle * num_fragments // max(2 * total, 1), num_fragments - 1), []).append(
                (start, shape)
            )
            done += prod(shape)
        for fragment, its in found.items():
            fragments[fragment].append(_part(number, its))
    return fragments


def _part(bucket: int, places: Places) -> FragmentPart:
    start, (last, shape) = places[0][0], places[-1]
    return FragmentPart(bucket, start, last + prod(shape), [(place - start, its) for place, its in places])
