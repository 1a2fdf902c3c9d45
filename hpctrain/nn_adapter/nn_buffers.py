"""The buffers of a model of `hpctrain.nn`, which are the same on all replicas after each step, as those of torch are.

A buffer of real numbers gets the mean over the ranks that have changed it: the others had no samples. Any other buffer
gets the value of the first rank. The numbers travel with the notes of the gradients.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from hpctrain.arrays.library import namespace_of, on_host
from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError


class NnBuffers:
    """Those of one model, on all ranks of a group.

    Attributes:
        named: the arrays by their names.
    """

    def __init__(self, model: Any, group: Group) -> None:
        self._model, self._group = model, group
        self.named: dict[str, Any] = dict(model.named_buffers())
        self._ends = np.cumsum([array.size for array in self.named.values()], dtype=np.int64)
        self._agreed = np.empty(0)

    def note_agreement(self) -> None:
        """All ranks have the same buffers now, or each continues from those that it has loaded."""
        self._agreed = self._numbers()

    def _numbers(self) -> np.ndarray:
        """All buffers as one float64 array on the host. Raises ModelError if a layer has replaced one."""
        for name, array in self._model.named_buffers():
            if array is not self.named.get(name):
                raise ModelError(
                    f'the buffer "{name}" has been replaced by another array, but must be changed in place: write '
                    "`self.mean[...] = new`, or `self.mean += change`"
                )
        flat = [array.reshape(-1).astype("float64") for array in self.named.values()]
        return on_host(namespace_of(flat[0]).concatenate(flat)) if flat else np.empty(0)

    def notes(self) -> np.ndarray:
        """For a sum over the ranks: the buffers that count here, else zeros; then a 1 for each that counts."""
        numbers, counts = self._numbers(), []
        parts = zip(self.named.values(), self._split(numbers), self._split(self._agreed), strict=True)
        for array, part, agreed in parts:
            if array.dtype.kind == "f":
                counts.append(not np.array_equal(part, agreed, equal_nan=True))
            else:
                counts.append(self._group.rank == 0)
            if not counts[-1]:
                part[...] = 0
        return np.concatenate([numbers, counts])

    def take(self, total: np.ndarray) -> None:
        """Set the buffers from the sum of all `notes`."""
        counts = total[len(self._agreed) :].tolist()
        parts = zip(self.named.values(), self._split(total), self._split(self._agreed), counts, strict=True)
        for array, part, agreed, count in parts:
            if count:
                mean = (part / count).astype(array.dtype)
                agreed[...] = mean  # rounded like the buffer, with which the next `notes` compare it
                array[...] = namespace_of(array).asarray(mean.reshape(array.shape))

    def _split(self, numbers: np.ndarray) -> list[np.ndarray]:
        return np.split(numbers, self._ends)[:-1]

    @contextmanager
    def agreed(self, *, for_good: bool) -> Iterator[None]:
        """Context in which all ranks have the same buffers; afterwards each has its own again, unless `for_good`.

        All ranks.
        """
        own, agreed = [array.copy() for array in self.named.values()], self._agreed.copy()
        self.take(self._group.all_reduce(self.notes(), algorithm=STABLE))
        try:
            yield
        finally:
            if not for_good:
                self._agreed = agreed
                for array, values in zip(self.named.values(), own, strict=True):
                    array[...] = values
