"""Batch normalisation with the samples of all replicas, on any device.

It serves each `torch.nn.SyncBatchNorm`, and the plain BatchNorm layers that a job passes to `share_statistics`. One sum
over the ranks gives the mean and the variance of each channel, and autograd sums its gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch

from hpctrain.collectives.calls import STABLE
from hpctrain.collectives.group import Group
from hpctrain.errors import ModelError
from hpctrain.parallel.adapters.layer_meetings import LayerMeetings
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_layer_kinds import BatchNormBase, NormBase

Sum = Callable[[torch.Tensor], torch.Tensor]


@dataclass
class _Replicas:
    """The ranks with which a layer normalises.

    Attributes:
        group: the axis "data", which includes "domain".
        differentiable: makes an operation of autograd of a sum over these ranks.
        per_sample: number of ranks that divide each sample.
        refusal: why they cannot; empty if they can.
        meetings: for the layers of `share_statistics`; None for a SyncBatchNorm, which all ranks must call.
        number: the position of the layer in the model.
        has_samples: False during the pass of a placeholder.
    """

    group: Group
    differentiable: Callable[[Sum], Sum]
    per_sample: int
    refusal: str
    meetings: LayerMeetings | None
    number: int
    has_samples: bool = True

    def count(self, own_count: int) -> int | None:
        """Return the number of values of a channel on all ranks, or None if they do not all run this layer now."""
        if self.meetings:
            return self.meetings.meet(self.number, own_count)
        return int(self.group.all_reduce(np.array([own_count]))[0])

    def sum(self, own_sums: torch.Tensor) -> torch.Tensor:
        """Sum over the ranks, right after `count`."""
        is_first_call = True

        def over_ranks(x: torch.Tensor) -> torch.Tensor:
            nonlocal is_first_call
            # Later calls sum gradients. A rank that has discarded the layer's output makes no such call.
            is_alone = not is_first_call and self.meetings and self.meetings.meet(-self.number) is None
            is_first_call = False
            x = x.clone(memory_format=torch.contiguous_format)
            return x if is_alone else self.group.all_reduce(x, algorithm=STABLE)

        return self.differentiable(over_ranks)(own_sums)


_REPLICAS: WeakKeyDictionary[torch.nn.Module, _Replicas] = WeakKeyDictionary()  # a copy of a layer has none


def share_statistics(layers: Iterable[BatchNormBase]) -> None:
    """Before `distribute`: let these layers use the samples of all replicas, inside of `meetings_of(model).step()`.

    They keep their classes, so that code which looks for a BatchNorm2d still finds it, and the model can be pickled.
    """
    for layer in layers:
        layer.forward = _SharedForward(layer)  # type: ignore[method-assign]


def is_synced(layer: torch.nn.Module) -> bool:
    """Whether `distribute` connects this layer to its other replicas."""
    return isinstance(layer, torch.nn.SyncBatchNorm) or _is_shared(layer)


def _is_shared(layer: torch.nn.Module) -> bool:
    return isinstance(vars(layer).get("forward"), _SharedForward)


def meetings_of(model: torch.nn.Module) -> LayerMeetings | None:
    """Return what the layers of `share_statistics` have in common, or None if the distributed model has none."""
    return next((_REPLICAS[layer].meetings for layer in filter(_is_shared, model.modules())), None)


def between_passes(meetings: LayerMeetings, loss: torch.Tensor) -> None:
    """End the meetings of the forward pass, and let the backward pass of `loss` end its own. All ranks."""
    meetings.end_pass()
    if loss.requires_grad:  # its hook runs first, so this callback comes before those that wait for gradients
        loss.register_hook(lambda _: internals.queue_callback(meetings.end_pass))  # type: ignore[no-untyped-call]


class SyncedLayers:
    """Makes the synchronised layers of a model normalise over the replicas, until `remove`."""

    def __init__(
        self,
        model: torch.nn.Module,
        axes: Mapping[str, Group],
        differentiable: Callable[[Sum], Sum],
        warn: Callable[[str], None],
        *,
        is_together: bool,
    ) -> None:
        """`differentiable` makes an operation of autograd of a sum over ranks. `is_together`: all make each pass."""
        self._classes: dict[torch.nn.Module, type[torch.nn.Module]] = {}
        group, per_sample = axes["data"], axes["domain"].size
        if group.size <= per_sample:
            return
        meetings = LayerMeetings(group, warn)
        layers = [(name, layer) for name, layer in model.named_modules() if is_synced(layer)]
        for number, (name, layer) in enumerate(layers, start=1):
            own_class: Any = type(layer)
            reason = _obstacle(layer, is_together=is_together)
            refusal = reason and f'the layer "{name}" (SyncBatchNorm) needs the samples of all replicas, but {reason}'
            of_layer = meetings if _is_shared(layer) else None
            _REPLICAS[layer] = _Replicas(group, differentiable, per_sample, refusal, of_layer, number)
            self._classes[layer] = own_class
            if not of_layer:
                layer.__class__ = _synced_class(own_class)

    def remove(self) -> None:
        """Give the layers their own classes and `forward` again."""
        for layer, own_class in self._classes.items():
            layer.__class__ = own_class
            if _REPLICAS.pop(layer).meetings:
                del layer.forward


def _obstacle(layer: torch.nn.Module, *, is_together: bool) -> str:
    if getattr(layer, "process_group", None) is not None:
        return "it has a process_group: omit that"
    if not is_together:
        return "with this strategy not all ranks make each pass together: use all_reduce, or GroupNorm"
    return ""


def refuse_training(model: torch.nn.Module, reason: str) -> None:
    """Raise ModelError with this `reason` and its advice, if a SyncBatchNorm is in training mode."""
    for name, layer in model.named_modules():
        if isinstance(layer, torch.nn.SyncBatchNorm) and layer.training:
            raise ModelError(f'the layer "{name}" (SyncBatchNorm) needs all samples of a step at once, but {reason}')


def count_samples(model: torch.nn.Module, *, counts: bool) -> None:
    """Whether the samples of this rank count in the statistics of the synchronised layers from now on."""
    for module in filter(_REPLICAS.__contains__, model.modules()):
        _REPLICAS[module].has_samples = counts


@contextmanager
def without_samples(model: torch.nn.Module) -> Iterator[None]:
    """Context for passes of a placeholder, which do not count in the statistics of normalisation layers."""
    norms = [module for module in model.modules() if isinstance(module, NormBase)]
    buffers = [(buffer, buffer.clone()) for norm in norms if norm not in _REPLICAS for buffer in norm.buffers()]
    count_samples(model, counts=False)
    try:
        yield
    finally:
        count_samples(model, counts=True)
        for now, before in buffers:
            now.data.copy_(before)  # through `data`: autograd has kept them too, but does not use them


class SyncBatchNorm(torch.nn.SyncBatchNorm):
    """The class of such a layer while its model is distributed."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """(n, channels, ...); ranks may differ in all sizes but the channels. In training mode all ranks call it."""
        result = with_all_samples(self, input) if self.training else None
        return super().forward(input) if result is None else result


class _SharedForward:
    """Stands in place of the `forward` of a plain layer."""

    def __init__(self, layer: BatchNormBase) -> None:
        self._layer = layer

    def __call__(self, input: torch.Tensor) -> torch.Tensor:
        result = with_all_samples(self._layer, input) if self._layer.training else None
        return BatchNormBase.forward(self._layer, input) if result is None else result

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy or a pickle of the layer gets the method of its class, and so does not need hpctrain."""
        return getattr, (self._layer, "forward")


@eager
def with_all_samples(layer: BatchNormBase, input: torch.Tensor) -> torch.Tensor | None:
    """Return None if the layer has only the samples of this rank."""
    replicas = _REPLICAS.get(layer)
    if replicas is None:
        return None
    if replicas.refusal:
        raise ModelError(replicas.refusal)
    layer._check_input_dim(input)  # type: ignore[no-untyped-call]
    rows = vars(input).get("_rows")  # see `torch_slabs`: without rows, the ranks of a domain have the same numbers
    with internals.DisableTorchFunction():
        own_count = input.numel() // input.shape[1] if replicas.has_samples else 0
        count = replicas.count(own_count)  # on the host, which would have to wait for a number from a GPU
        if count is None:
            return None if replicas.has_samples else input  # a placeholder must not change the running statistics
        result = _normalise(layer, input, replicas, own_count, count, 1 if rows else replicas.per_sample)
    if rows:
        vars(result)["_rows"] = rows
    return result


def _normalise(
    layer: BatchNormBase, input: torch.Tensor, replicas: _Replicas, own_count: int, count: int, num_copies: int
) -> torch.Tensor:
    if count == num_copies:
        raise ModelError(
            "a BatchNorm got one value for each channel from all ranks together, which has no variance: use larger "
            "batches, or leave out a last batch of one sample"
        )
    x = input.float() if input.itemsize == 2 else input
    others, shape = [0, *range(2, x.dim())], [-1, *[1] * (x.dim() - 2)]

    # Each rank sums around its own mean, and the ranks add in float64. So a large mean costs no digits of the variance.
    counted = x if own_count else x[:0]
    own_mean = counted.detach().sum(others) / max(own_count, 1)
    centred = counted - own_mean.view(shape)
    first, second, shift = centred.sum(others).double(), centred.square().sum(others).double(), own_mean.double()
    own_sums = torch.stack([first + own_count * shift, second + shift * (2 * first + own_count * shift)])
    mean, mean_square = replicas.sum(own_sums) / max(count, 1)
    variance = (mean_square - mean.square()).clamp(min=0).to(x.dtype)
    if layer.track_running_stats:
        _follow(layer, mean.detach(), variance.detach(), count // num_copies)

    scale = (variance + layer.eps).rsqrt()
    if layer.weight is not None:
        scale = scale * layer.weight
    offset = (shift - mean).to(x.dtype) * scale
    if layer.bias is not None:
        offset = offset + layer.bias
    return torch.addcmul(offset.view(shape), centred if own_count else x, scale.view(shape)).to(input.dtype)


def _follow(layer: BatchNormBase, mean: torch.Tensor, variance: torch.Tensor, count: int) -> None:
    """Update the running statistics as torch does."""
    assert layer.num_batches_tracked is not None
    layer.num_batches_tracked.add_(1)
    momentum: Any = layer.num_batches_tracked.double().reciprocal() if layer.momentum is None else layer.momentum
    for running, value in ((layer.running_mean, mean), (layer.running_var, variance * (count / max(count - 1, 1)))):
        if count and running is not None:
            weight = momentum.to(running.dtype) if layer.momentum is None else momentum
            running.lerp_(value.to(running.dtype), weight)


@cache
def _synced_class(own: Any) -> Any:
    """A derived class keeps its `forward`, which calls the one above."""
    if issubclass(own, SyncBatchNorm):  # of a copy
        return own
    return SyncBatchNorm if own is torch.nn.SyncBatchNorm else type(own.__name__, (own, SyncBatchNorm), {})
