"""Stale weights: ranks copy them at different times, from shared memory or from servers.

The staleness of an update is the number of updates by others since its weights were copied. If a loop changed a copy in
place, the strategy would undo the change, or apply it once for each rank, so this is refused.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from math import prod
from typing import Any

import numpy as np

from hpctrain.arrays.host_transfers import read_scalars
from hpctrain.arrays.library import library_of, namespace_of, on_host
from hpctrain.arrays.portable import on_device_of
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
        self._positions = [on_device_of(_plain(bucket), _positions(bucket)) for bucket in buckets]
        self._noted: list[Any] = []

    def note(self) -> None:
        """Save the current weights as the expected ones."""
        self._noted = self._read()

    def check(self) -> None:
        """Raise ModelError if a weight was changed since then. The host waits once for a GPU."""
        kept = [*map(_are_kept, self._noted, self._read())]  # nothing is saved before the first step
        for bucket, flags, is_kept in zip(
            self._buckets, kept, read_scalars(flags.all() for flags in kept), strict=False
        ):
            if not is_kept:
                names = [name for name, (_, shape) in zip(bucket.names, bucket.places, strict=True) if prod(shape)]
                name = names[on_host(flags).argmin()]
                raise ModelError(f'the weights "{name}" were changed in place between steps: {self._advice}')

    def _read(self) -> list[Any]:
        return [_plain(bucket)[positions] for bucket, positions in zip(self._buckets, self._positions, strict=True)]


def _plain(bucket: Bucket) -> Any:
    """The weights; as a NumPy array if that needs no copy."""
    view = library_of(bucket.weights).view(bucket.weights)
    return bucket.weights if view is None else view


def _positions(bucket: Bucket) -> np.ndarray:
    """A row for each parameter that has elements; some are repeated to fill it."""
    width, sizes = 2 * _NUM_ELEMENTS, [(start, prod(shape)) for start, shape in bucket.places if prod(shape)]
    rows = [np.resize(np.arange(start, start + size, max(1, size // _NUM_ELEMENTS)), width) for start, size in sizes]
    return np.array(rows, np.int64).reshape(-1, width)


def _are_kept(before: Any, now: Any) -> Any:
    """For each row, whether it is the same up to rounding."""
    xp = namespace_of(now)
    with np.errstate(invalid="ignore"):
        is_close = abs(now - before) <= _TOLERANCE * xp.amax(abs(before), axis=1)[:, None]
    return (is_close | (now == before) | (xp.isnan(now) & xp.isnan(before))).all(axis=1)
