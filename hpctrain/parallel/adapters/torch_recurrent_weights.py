"""Keeps the weights of an LSTM, GRU or RNN together in their bucket.

cuDNN wants them at fixed offsets from the start of one storage, where torch puts them when the layer moves to a GPU.
Otherwise each call copies them, with a warning.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch

from hpctrain.layout.buckets import BucketParameter, Slot
from hpctrain.parallel.adapters.torch_movable_views import in_own_storage
from hpctrain.parallel.plan import Plan
from hpctrain.torch_support.tracing.torch_deferred_init import is_deferred


class _Storage(NamedTuple):
    """The weights of one layer, in the order of memory. Its `length` includes room for biases that it may lack."""

    slots: list[Slot]
    length: int


class RecurrentWeights:
    """The flat layers of a model. When buckets are cut, the first parameter of each stands for its whole storage."""

    def __init__(self, model: torch.nn.Module, parameters: Sequence[torch.Tensor], plan: Plan) -> None:
        """`parameters` are the trained ones. All ranks."""
        self._parameters = parameters
        self._storages: dict[int, _Storage] = {}
        layers = [layer for layer in model.modules() if isinstance(layer, torch.nn.RNNBase)]
        # Strategies without a channel save state by buckets, which must be the same on any device.
        if layers and plan.channel and plan.bucket_bytes and not plan.weight_sync.on_demand:
            storages = plan.axes["data"].comm.gather_objects([*_flat_storages(layers, parameters)])[0]
            self._storages = {storage.slots[0].index: storage for storage in storages}

    def cut_buckets(self, entries: Sequence[BucketParameter], plan: Plan) -> list[list[Slot]]:
        """Return the slots of each bucket, with a single one for each flat layer."""
        joined = dict(enumerate(entries))
        for first, storage in self._storages.items():
            joined[first] = replace(entries[first], size=storage.length)
            for slot in storage.slots[1:]:
                del joined[slot.index]
        indices = [*joined]
        cuts = plan.cut_buckets([*joined.values()])
        return [[replace(slot, index=indices[slot.index]) for slot in slots] for slots in cuts]

    def separate(self, slots: Sequence[Slot]) -> Iterator[Slot]:
        """Yield a slot for each parameter of such a bucket."""
        for slot in slots:
            if slot.index in self._storages:
                for inner in self._storages[slot.index].slots:
                    yield Slot(inner.index, slot.start + inner.start, slot.start + inner.stop)
            else:
                yield slot

    def share_storage(self, slots: Sequence[Slot], weights: torch.Tensor) -> None:
        """Give each flat layer of such a bucket one storage within its `weights`."""
        for slot in slots:
            if slot.index in self._storages:
                flat = in_own_storage(weights[slot.start : slot.stop])
                for inner in self._storages[slot.index].slots:
                    parameter = self._parameters[inner.index]
                    parameter.data = flat[inner.start : inner.stop].view(parameter.shape)


def flatten_recurrent_layers(model: torch.nn.Module) -> None:
    """Let torch join the weights of each layer on a GPU, after they have left their buckets."""
    for layer in model.modules():
        if isinstance(layer, torch.nn.RNNBase):
            layer.flatten_parameters()


def _flat_storages(layers: Sequence[torch.nn.Module], parameters: Sequence[torch.Tensor]) -> Iterator[_Storage]:
    indices = {parameter: index for index, parameter in enumerate(parameters) if not is_deferred(parameter)}
    for layer in layers:
        weights = [*layer.parameters(recurse=False)]
        if not all(weight in indices and weight.is_contiguous() for weight in weights):
            continue
        weights.sort(key=torch.Tensor.data_ptr)
        if not weights or any(weight.untyped_storage().data_ptr() != weights[0].data_ptr() for weight in weights):
            continue
        slots = []
        for weight in weights:
            start = int(weight.storage_offset())
            slots.append(Slot(indices.pop(weight), start, start + weight.numel()))
        yield _Storage(slots, weights[0].untyped_storage().nbytes() // weights[0].itemsize)
