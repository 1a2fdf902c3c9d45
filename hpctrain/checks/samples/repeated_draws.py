"""`DrawWatcher`: shows whether copies of a data set draw the same numbers from a generator of their own.

They do if it goes from the same state to the same other state while they read different samples. That does not happen
to a generator that is unused, or is seeded for each worker or each sample.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from hpctrain.arrays.global_generators import generator_state
from hpctrain.run.loading.local_reader import ReadWatcher
from hpctrain.run.loading.sample_checksum import checksum
from hpctrain.torch_support.reachable import own_generators

_MOST_GENERATORS = 32


class DrawWatcher(ReadWatcher):
    """It looks at the first batch of each process."""

    def __init__(self, dataset: Any, number: int) -> None:
        """`number` tells it from the other data sets of a run, which may well have the same seed."""
        self._name = f"{number} {type(dataset).__name__}"
        self.generators = own_generators(dataset)[:_MOST_GENERATORS]
        self._before: list[int] = []
        self._process = 0

    def before_samples(self) -> None:
        """See `ReadWatcher`."""
        if self._process != os.getpid():
            self._process, self._before = os.getpid(), self._states()

    def after_samples(self, indices: Sequence[Any], samples: Any) -> dict[str, int]:
        """Return a checksum of the indices for each change of a generator, whose text ends with the data set."""
        if not self._before:
            return {}
        changes = [*zip(self._before, self._states(), strict=True)]
        self._before = []
        return {f"{before} {after} {self._name}": checksum(indices) for before, after in changes if before != after}

    def _states(self) -> list[int]:
        return [checksum(generator_state(generator).get()) for generator in self.generators]
