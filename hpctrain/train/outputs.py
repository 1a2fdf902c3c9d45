"""The outputs of a model in an evaluation, whole and once for each sample, on any mesh."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpctrain.arrays.library import library_of
from hpctrain.arrays.nest import map_arrays
from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.data.order import Indices
from hpctrain.layout.slabs import DomainPart


@dataclass(frozen=True)
class SampleOutputs:
    """What the model has computed for some samples. Exactly one rank has each sample.

    Attributes:
        ids: (n,), their numbers in the data set.
        outputs: with all classes and rows, in at least 32 bits. An array of NumPy for data of the section `data`; for a
            task, what its `loss` gets.
        targets: an array of NumPy as in `Batch`; for a task, its batch.
    """

    ids: Indices
    outputs: Any
    targets: Any


Observer = Callable[[SampleOutputs], None]
"""Gets the outputs of each micro-batch before the loss does. It must neither change them nor communicate."""


def host_copy(arrays: Any) -> Any:
    """Copy a nest of arrays of any library to NumPy, in at least 32 bits if they are real numbers."""
    return map_arrays(arrays, lambda array: library_of(array).to_host(array))


def join_outputs(
    outputs: Any, batch: Batch, axes: Mapping[str, Group], domain: DomainPart, *, has_split_classes: bool
) -> SampleOutputs | None:
    """Implement `Engine.sample_outputs` for a built-in model, of whose `outputs` this rank may have only a part."""
    samples = domain.samples(len(batch))
    if samples.start == samples.stop:
        return None
    outputs = host_copy(outputs)
    targets = map_arrays(batch.targets, lambda array: array[samples])
    if has_split_classes:
        outputs = _gather(axes["tensor"], outputs, axis=-1)
    if axes["tensor"].rank:
        return None
    if domain.gives_rows:
        outputs = _join_rows(axes["domain"], outputs, batch, domain)
        if targets is not None and targets.size:
            targets = _join_rows(axes["domain"], targets, batch, domain)
        if domain.rank:
            return None
    return SampleOutputs(batch.ids[samples], outputs, targets)


def _join_rows(group: Group, array: np.ndarray, batch: Batch, domain: DomainPart) -> np.ndarray:
    """Undo `DomainPart.cut` for sequences, (n, positions, ...), or flattened fields."""
    if not domain.width_axes:
        return _gather(group, array, axis=1)
    fields = array.reshape(len(array), -1, len(domain.rows), batch.inputs.shape[-1])
    return _gather(group, fields, axis=2).reshape(len(array), -1)


def _gather(group: Group, array: np.ndarray, axis: int) -> np.ndarray:
    gathered = group.all_gather(np.ascontiguousarray(np.moveaxis(array, axis, 0)))
    return np.ascontiguousarray(np.moveaxis(gathered, 0, axis))
