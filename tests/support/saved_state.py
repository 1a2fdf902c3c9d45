"""The state of a distribution in memory, as a checkpoint would hold it."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from hpctrain import Group
from hpctrain.layout.shards import Slices
from hpctrain.parallel.state import full_state
from hpctrain.parallel.synchronizer import Synchronizer


class Described(NamedTuple):
    shape: tuple[int, ...]
    dtype: str


class SavedState:
    """Implements `StateSource`; alike on all ranks."""

    def __init__(self, values: dict[str, np.ndarray]) -> None:
        self.values = values
        self.arrays = {name: Described(its.shape, its.dtype.name) for name, its in values.items()}

    @classmethod
    def of(cls, group: Group, synchronizer: Synchronizer) -> SavedState:
        """All ranks."""
        with synchronizer.state.full_state() as segments:
            values = {name: np.array(array) for name, array in full_state(group.comm, segments)}
        return cls(group.comm.gather_objects(values)[0])

    def read(self, name: str, slices: Slices | None = None, out: np.ndarray | None = None) -> np.ndarray:
        return np.array(self.values[name] if slices is None else self.values[name][slices])
