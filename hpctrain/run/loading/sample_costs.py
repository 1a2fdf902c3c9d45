"""Divides a global batch among replicas so that each has about the same work."""

from __future__ import annotations

import heapq
from collections.abc import Mapping, Sequence
from math import inf
from typing import Any

from hpctrain.errors import DataError, SettingsError


class SampleCosts:
    """The `cost` of a loader: a number for each sample, or a function of the index."""

    def __init__(self, cost: Any, num_samples: int | None) -> None:
        """Raises SettingsError."""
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

    def places(self, indices: Sequence[Any], replica: int, num_replicas: int) -> list[int]:
        """Return the places in the batch that a replica gets. The costliest sample left goes to the least loaded."""
        costs = [self.of(index) for index in indices]
        loads = [(0.0, 0, number) for number in range(num_replicas)]  # the count spreads samples that cost nothing
        places = []
        for place in sorted(range(len(costs)), key=costs.__getitem__, reverse=True):
            load, num_samples, number = loads[0]
            heapq.heapreplace(loads, (load + costs[place], num_samples + 1, number))
            if number == replica:
                places.append(place)
        return sorted(places)
