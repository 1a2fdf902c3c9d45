"""Stale weights: ranks copy them at different times, from shared memory or from servers.

The staleness of an update is the number of updates by others since its weights were copied. If a loop changed a copy in
place, the strategy would undo the change, or apply it once for each rank, so this is refused.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from hpctrain.arrays.library import host_buffer
from hpctrain.errors import ModelError
from hpctrain.parallel.data.weight_sync.weight_sync import PrivateWeights, StatelessWeightSync
from hpctrain.parallel.state import StateArrays
from hpctrain.parallel.trainable import Bucket

_NUM_ELEMENTS = 16  # number of sampled elements of each parameter
_TOLERANCE = 1e-5  # relative to the largest: restored weights may differ by rounding


class StaleWeights(PrivateWeights, StatelessWeightSync, ABC):
    """Base for strategies in which each rank copies the newest weights when it makes a step."""

    @abstractmethod
    def _settle(self) -> None:
        """Afterwards all ranks have the newest weights. All ranks."""

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """The newest weights, which ranks keep."""
        self._settle()
        yield

    def state(self) -> StateArrays:
        """Empty: ranks then have the newest weights. All ranks, when they meet."""
        self._settle()
        return {}


class Staleness:
    """Counts updates by their staleness, a whole number."""

    def __init__(self) -> None:
        self.counts: Counter[int] = Counter()

    def add(self, staleness: int) -> None:
        """Add one update."""
        self.counts[staleness] += 1


def histogram(counts: Iterable[Counter[int]]) -> dict[str, Any]:
    """Summary of all counted updates, for summary.json.

    "histogram"[k] is the number of updates with staleness k; "max" and "mean" are over all updates, 0 if there are
    none.
    """
    total: Counter[int] = sum(counts, Counter())
    largest = max(total, default=0)
    mean = sum(staleness * number for staleness, number in total.items()) / max(total.total(), 1)
    return {"histogram": [total[staleness] for staleness in range(largest + 1)], "max": largest, "mean": mean}


class SampledWeights:
    """A few elements of each parameter after the last step, evenly distributed, to detect changes."""

    def __init__(self, buckets: Sequence[Bucket], advice: str) -> None:
        """`advice`: what to do instead, for error messages."""
        self._buckets = buckets
        self._advice = advice
        self._noted: list[list[np.ndarray]] = []

    def note(self) -> None:
        """Save the current weights as the expected ones."""
        self._noted = [self._read(bucket) for bucket in self._buckets]

    def check(self) -> None:
        """Raise ModelError if a weight was changed since then."""
        for bucket, noted in zip(self._buckets, self._noted, strict=False):  # nothing is saved before the first step
            for name, before, now in zip(bucket.names, noted, self._read(bucket), strict=True):
                largest = float(np.max(np.abs(before), initial=0.0))
                if not np.allclose(now, before, rtol=0, atol=_TOLERANCE * largest, equal_nan=True):
                    raise ModelError(f'the weights "{name}" were changed in place between steps: {self._advice}')

    def _read(self, bucket: Bucket) -> list[np.ndarray]:
        with host_buffer(bucket.weights) as buffer:
            sizes = [int(np.prod(shape)) for _, shape in bucket.places]
            return [
                buffer[start : start + size : max(1, size // _NUM_ELEMENTS)].copy()
                for (start, _), size in zip(bucket.places, sizes, strict=True)
            ]
