"""Reads the batches of a plain `TensorDataset` by indexing each of its tensors once."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset, TensorDataset, default_collate

from hpctrain.run.loading.local_reader import Collate, Failure, ReadWatcher, RequestedBatches, SampleRequest


def is_plain_tensors(dataset: Any, collate: Collate) -> bool:
    """Whether reading runs no code of the user, and so draws no random numbers. A subclass may do anything."""
    while type(dataset) is Subset:
        dataset = dataset.dataset
    return type(dataset) is TensorDataset and collate is default_collate


class TensorBatches(RequestedBatches):
    """For data that are `is_plain_tensors`. The batches equal those that `default_collate` makes of single samples."""

    def __getitem__(self, request: SampleRequest) -> tuple[list[Any] | Failure, list[Any]]:
        batches = []
        for ids in request.parts:
            indices = [request.indices[number] for number in ids.tolist()] if request.indices else ids
            try:
                batches.append(_rows(self.dataset, indices, self.watcher))
            except (LookupError, RuntimeError, TypeError, ValueError):
                # Single samples serve the rare cases, such as sparse tensors, and show which index is wrong.
                return super().__getitem__(request)
        return batches, []


def _rows(dataset: Any, indices: Any, watcher: ReadWatcher) -> list[torch.Tensor]:
    """Raises TypeError if the batch must be read sample by sample, and the errors of indexing."""
    if watcher.needs_samples(indices):
        raise TypeError("a check looks at the samples")
    while type(dataset) is Subset:
        dataset, indices = dataset.dataset, [dataset.indices[index] for index in np.asarray(indices).tolist()]
    indices = np.asarray(indices)
    if type(dataset) is not TensorDataset or indices.ndim != 1 or indices.dtype.kind not in "iu":
        raise TypeError("these are not the numbers of rows")

    rows, batch = torch.from_numpy(indices.astype(np.int64)), []
    for tensor in dataset.tensors:
        # Stacked samples may have other strides, and their gradients are added in another order.
        if type(tensor) is not torch.Tensor or tensor.requires_grad or not tensor.is_contiguous():
            raise TypeError("the tensor is not plain")
        batch.append(tensor.index_select(0, rows if tensor.is_cpu else rows.to(tensor.device)))
    return batch
