"""Divides a global batch among replicas so that each has about the same work."""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from contextlib import suppress
from math import inf
from typing import Any

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.data.rows import LazyIndices
from hpctrain.errors import DataError, SettingsError

_SMALLEST_GROUP, _LARGEST_GROUP = 16, 64  # replicas
_SAMPLES_IN_GROUP = 512  # with fewer, the sums of the groups differ too much


class SampleCosts:
    """The `cost` of a loader: a number for each sample, or a function of the index."""

    def __init__(self, cost: Any, num_samples: int | None, *, takes_arrays: bool = False) -> None:
        """`takes_arrays`: the function maps an array of indices to their costs. Raises SettingsError."""
        self._takes_arrays = takes_arrays or (hasattr(cost, "__dlpack__") and getattr(cost, "ndim", 0) == 1)
        if callable(cost):
            self._lookup = cost
            return
        remedy = "pass a number for each sample, or a function of the index"
        if not hasattr(cost, "__len__") or not hasattr(cost, "__getitem__"):
            raise SettingsError(f"cost is a {type(cost).__name__}: {remedy}")
        if not isinstance(cost, Mapping) and num_samples not in (None, len(cost)):
            raise SettingsError(f"cost has {len(cost):,} numbers for {num_samples:,} samples: {remedy}")
        self._lookup = cost.__getitem__

    def of(self, index: Any) -> float:
        """Return the cost of one sample. Raises DataError."""
        try:
            cost = float(self._lookup(index))
        except (LookupError, TypeError, ValueError) as error:
            raise DataError(f"cost gives no number for sample {index}: {type(error).__name__}: {error}") from error
        if not 0 <= cost < inf:
            raise DataError(f"the cost of sample {index} is {cost}, but must be finite and not negative")
        return cost

    def _of_all(self, indices: np.ndarray) -> np.ndarray:
        if self._takes_arrays and not indices.dtype.hasobject:
            with suppress(LookupError, TypeError, ValueError):  # `of` then names the sample
                costs = np.array(self._lookup(indices).tolist(), np.float64)
                if ((costs >= 0) & (costs < inf)).all():
                    return costs
        return np.array([self.of(index) for index in indices.tolist()])

    def places(
        self, batch: range, replica: int, num_replicas: int, order: np.ndarray | LazyIndices | None = None
    ) -> list[int]:
        """Return the places in the batch that a replica gets. `batch` has positions in `order`, or else indices.

        Within the replica's group, the costliest sample left goes to the least loaded.
        """
        if replica >= num_replicas:  # a dedicated server
            return []
        group, candidates = _group_of(replica, num_replicas, len(batch))
        positions = batch.start + batch.step * candidates
        costs = self._of_all(positions if order is None else order[positions])
        by_cost = np.argsort(-costs, kind="stable")
        loads = [(0.0, 0, number) for number in group]  # the count spreads samples that cost nothing
        places = []
        for place, cost in zip(candidates[by_cost].tolist(), costs[by_cost].tolist(), strict=True):
            load, num_samples, number = loads[0]
            heapq.heapreplace(loads, (load + cost, num_samples + 1, number))
            if number == replica:
                places.append(place)
        return sorted(places)


def _group_of(replica: int, num_replicas: int, batch_size: int) -> tuple[range, Indices]:
    """Return the replicas that balance with this one, and their places, which are spread: a batch may be sorted."""
    num_groups = 1
    if num_replicas > _LARGEST_GROUP:
        wanted = min(batch_size // _SAMPLES_IN_GROUP, num_replicas // _SMALLEST_GROUP)
        num_groups = max(wanted, -(-num_replicas // _LARGEST_GROUP))
    group = range(replica % num_groups, num_replicas, num_groups)
    places = np.add.outer(np.arange(0, batch_size, num_replicas), group).ravel()
    return group, places[places < batch_size]
