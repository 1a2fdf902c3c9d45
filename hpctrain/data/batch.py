"""A batch: the samples that this rank computes in one step."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import Any, Self

import numpy as np

from hpctrain.arrays.nest import IsArray, has_axes, map_arrays
from hpctrain.data.order import Indices
from hpctrain.layout.blocks import blocks


@dataclass(frozen=True)
class Batch:
    """This rank's part of one global batch (or of one of its micro-batches).

    Inputs and targets are nests of arrays or tensors, each (n, ...). The built-in data sets have one array for each.

    Attributes:
        inputs: of the model. Built-in: (n, *sample_shape), of the training dtype; for token data int64. Bytes for a
            GPU are `StoredInputs`.
        targets: of the loss. Built-in: (n,) int64 class numbers, or (n, outputs) of the training dtype.
        ids: (n,) int64, the number of each sample in its data set: the same at every world size. n may be 0.
        global_size: samples in the whole global batch, over all ranks and micro-batches.
        epoch: the pass over the data this batch belongs to, from 0. Dropout is keyed by it and the ids.
        index: the position of the global batch in its epoch, from 0.
        is_array: which values in the nests have samples; each micro-batch gets the others unchanged.
        is_placeholder: whether the samples are zeros; see `placeholder`.
        num_tokens: in this rank's part of a global batch, without padding; 0 if they are not counted.
        is_cut_by_tokens: whether a step computes it in its `num_parts`, which differ in size and from batch to batch.
    """

    inputs: Any
    targets: Any
    ids: Indices
    global_size: int
    epoch: int
    index: int
    is_array: IsArray = field(default=has_axes, kw_only=True, repr=False)
    is_placeholder: bool = field(default=False, kw_only=True, repr=False)
    num_tokens: int = field(default=0, kw_only=True, repr=False)
    is_cut_by_tokens: bool = field(default=False, kw_only=True, repr=False)

    def __len__(self) -> int:
        return len(self.ids)

    @property
    def num_parts(self) -> int:
        """The number of micro-batches in which it was read, and is evaluated."""
        return 1

    def changed(self, **fields: Any) -> Self:
        """`dataclasses.replace` in a fifth of the time, which counts in a small step."""
        batch = object.__new__(type(self))
        vars(batch).update(vars(self), **fields)
        return batch

    def placeholder(self, length: int = 2) -> Batch:
        """Zeros in place of samples, with the same shapes: for a pass that is made only because other ranks need it."""

        def zeros(array: Any) -> Any:
            shape = length, *array.shape[1:]
            return array.new_zeros(shape) if hasattr(array, "new_zeros") else np.zeros_like(array, shape=shape)

        return replace(self._map(zeros), is_placeholder=True)

    def split(self, parts: int) -> list[Batch]:
        """Divide into `parts` micro-batches of contiguous samples; some may be empty. `global_size` does not change."""
        if parts == 1 and isinstance(self.inputs, np.ndarray):  # user code may change a container, so it gets a copy
            return [self]
        return [self._map(itemgetter(cut)) for cut in blocks(len(self), parts)]

    def _map(self, change: Callable[[Any], Any]) -> Batch:
        inputs = map_arrays(self.inputs, change, self.is_array)
        targets = map_arrays(self.targets, change, self.is_array)
        ids = change(self.ids)
        return Batch(inputs, targets, ids, self.global_size, self.epoch, self.index, is_array=self.is_array)
