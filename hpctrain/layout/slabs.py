"""Slabs: the rows of a field (an image, a grid), or positions of a sequence, that each rank of the domain axis has.

    21 rows, 2 ranks, a model that halves the field twice      rank 0   rows  0-11, then 0-5, then 0-2
                                                               rank 1   rows 12-20, then 6-9, then 3-4

A slab starts where a cell of each pooling layer starts. So no cell lies on two ranks, and the rows that a pooling layer
drops at the end of the field are dropped by the last rank.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np

from hpctrain.layout.blocks import block, blocks


def slabs(height: int, size: int, grain: int) -> list[range]:
    """The rows of each of `size` ranks, of `height` rows in all, as evenly as possible.

    Each slab begins at a multiple of `grain`. If there are fewer than `size * grain` rows, some ranks have none.
    """
    starts = [cut.start * grain for cut in blocks(height // grain, size)]
    return [range(start, stop) for start, stop in zip(starts, [*starts[1:], height], strict=True)]


@dataclass(frozen=True)
class DomainPart:
    """The part of each sample that one rank has; by default the whole sample.

    On the domain axis its inputs are some rows of every sample. Its outputs are the same rows if the model returns
    fields or sequences; else they are the whole outputs of some of the samples.

    Attributes:
        rank, size: of the domain axis.
        rows: of the inputs, (n, height, width) or (n, channels, height, width); of sequences, (n, height), positions.
        height: total number of rows.
        width_axes: number of input axes after that of the rows: 1 for images, 0 for sequences.
        gives_rows: whether the outputs are rows.
        features: on the tensor axis, the elements of each flattened sample that are its inputs; empty: all.
        takes_whole: whether the model takes whole samples and selects its rows itself, as a user's module does.
    """

    rank: int = 0
    size: int = 1
    rows: range = range(1)
    height: int = 1
    width_axes: int = 1
    gives_rows: bool = False
    features: range = range(0)
    takes_whole: bool = False

    def samples(self, number: int) -> slice:
        """Of a batch with this `number` of samples, those whose outputs this rank has."""
        return slice(0, number) if self.gives_rows else block(number, self.size, self.rank)

    def keyed(self, number: int) -> slice:
        """Of a batch with this `number` of samples, those that the dropout layers of this rank get."""
        return slice(0, number) if self.takes_whole else self.samples(number)

    @property
    def share(self) -> float:
        """The fraction of the outputs of each of these samples that this rank has."""
        return len(self.rows) / self.height if self.gives_rows else 1.0

    def cut(self, inputs: np.ndarray, targets: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """The rows or features of this rank, taken from whole samples.

        Targets are (n, channels * height * width) for fields, and (n, height) for sequences.
        """
        if self.features:
            flat = inputs.reshape(len(inputs), prod(inputs.shape[1:]))
            return np.ascontiguousarray(flat[:, self.features.start : self.features.stop]), targets
        if self.size == 1:
            return inputs, targets
        own = slice(self.rows.start, self.rows.stop)
        own_inputs: tuple[Any, ...] = (..., own, *[slice(None)] * self.width_axes)
        if self.gives_rows:
            width = prod(inputs.shape[inputs.ndim - self.width_axes :])
            channels = prod(targets.shape[1:]) // (self.height * width)
            fields = targets.reshape(len(targets), channels, self.height, width)[:, :, own]
            targets = np.ascontiguousarray(fields).reshape(len(targets), channels * len(self.rows) * width)
        return np.ascontiguousarray(inputs[own_inputs]), targets


WHOLE = DomainPart()
"""For a rank with complete samples."""
