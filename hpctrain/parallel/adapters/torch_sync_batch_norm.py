"""`torch.nn.SyncBatchNorm`: batch normalisation with the samples of all replicas, on any device.

Two sums over the ranks give the mean and the variance of each channel, and autograd sums their gradients: 4 all-reduces
for each layer and step, of one number for each channel.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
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
from hpctrain.parallel.plan import Plan
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_layer_kinds import NormBase

Sum = Callable[[torch.Tensor], torch.Tensor]


@dataclass
class _Replicas:
    """The ranks with which a layer normalises.

    Attributes:
        group: the axis "data", which includes "domain".
        sum: over these ranks; autograd sums its gradients.
        per_sample: number of ranks that divide each sample.
        refusal: why they cannot; empty if they can.
        has_samples: False during the pass of a placeholder.
    """

    group: Group
    sum: Sum
    per_sample: int
    refusal: str
    has_samples: bool = True


_REPLICAS: WeakKeyDictionary[torch.nn.Module, _Replicas] = WeakKeyDictionary()  # a copy of a layer has none


class SyncedLayers:
    """Makes the SyncBatchNorm layers of a model normalise over the replicas, until `remove`."""

    def __init__(self, model: torch.nn.Module, plan: Plan, differentiable: Callable[[Sum], Sum]) -> None:
        """`differentiable` makes an operation of autograd of a sum over ranks."""
        self._classes: dict[torch.nn.Module, type[torch.nn.Module]] = {}
        group, per_sample = plan.axes["data"], plan.axes["domain"].size
        if group.size <= per_sample:
            return
        over_ranks = differentiable(
            lambda x: group.all_reduce(x.clone(memory_format=torch.contiguous_format), algorithm=STABLE)
        )
        for name, layer in _named_layers(model):
            reason = _obstacle(layer, plan)
            refusal = reason and f'the layer "{name}" (SyncBatchNorm) needs the samples of all replicas, but {reason}'
            _REPLICAS[layer] = _Replicas(group, over_ranks, per_sample, refusal)
            own_class: Any = type(layer)
            self._classes[layer], layer.__class__ = own_class, _synced_class(own_class)

    def remove(self) -> None:
        """Give the layers their own classes again."""
        for layer, own_class in self._classes.items():
            layer.__class__ = own_class
            del _REPLICAS[layer]


def _named_layers(model: torch.nn.Module) -> Iterator[tuple[str, torch.nn.SyncBatchNorm]]:
    return ((name, layer) for name, layer in model.named_modules() if isinstance(layer, torch.nn.SyncBatchNorm))


def _obstacle(layer: torch.nn.SyncBatchNorm, plan: Plan) -> str:
    if layer.process_group is not None:
        return "it has a process_group: omit that"
    if not plan.execution_mode.together or plan.num_readers < plan.axes["data"].size:
        return "with this strategy not all ranks make each pass together: use all_reduce, or GroupNorm"
    return ""


def refuse_training(model: torch.nn.Module, reason: str) -> None:
    """Raise ModelError with this `reason` and its advice, if a SyncBatchNorm is in training mode."""
    for name, layer in _named_layers(model):
        if layer.training:
            raise ModelError(f'the layer "{name}" (SyncBatchNorm) needs all samples of a step at once, but {reason}')


def count_samples(model: torch.nn.Module, *, counts: bool) -> None:
    """Whether the samples of this rank count in the statistics of the SyncBatchNorm layers from now on."""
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

    @eager
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """(n, channels, ...); ranks may differ in all sizes but the channels. In training mode all ranks call it."""
        replicas = _REPLICAS.get(self)
        if replicas is None or not self.training:
            return super().forward(input)
        if replicas.refusal:
            raise ModelError(replicas.refusal)
        self._check_input_dim(input)
        rows = vars(input).get("_rows")  # see `torch_slabs`: without rows, the ranks of a domain have the same numbers
        with internals.DisableTorchFunction():
            result = self._normalise(input, replicas, 1 if rows else replicas.per_sample)
        if rows:
            vars(result)["_rows"] = rows
        return result

    def _normalise(self, input: torch.Tensor, replicas: _Replicas, num_copies: int) -> torch.Tensor:
        x = input.float() if input.itemsize == 2 else input
        others, shape = [0, *range(2, x.dim())], [-1, *[1] * (x.dim() - 2)]
        counted = slice(None if replicas.has_samples else 0)
        own_count, own_sums = x[counted].numel() // x.shape[1], x[counted].sum(others).double()
        sums = replicas.sum(torch.cat([own_sums, own_sums.new_full((1,), own_count)]))
        # Reading the count from a GPU would make the host wait.
        count = int(sums[-1].detach() if x.is_cpu else replicas.group.all_reduce(np.array([own_count]))[0])
        if count == num_copies:
            raise ModelError(
                "a SyncBatchNorm got one value for each channel from all ranks together, which has no variance: use "
                "larger batches, or leave out a last batch of one sample"
            )
        mean = (sums[:-1] / max(count, 1)).to(x.dtype)
        centred = x - mean.view(shape)
        variance = replicas.sum(centred[counted].square().sum(others)) / max(count, 1)
        if self.track_running_stats:
            self._follow(mean.detach(), variance.detach(), count // num_copies)
        scale = (variance + self.eps).rsqrt()
        result = centred * (scale if self.weight is None else scale * self.weight).view(shape)
        return (result if self.bias is None else result + self.bias.view(shape)).to(input.dtype)

    def _follow(self, mean: torch.Tensor, variance: torch.Tensor, count: int) -> None:
        """Update the running statistics as torch does."""
        assert self.num_batches_tracked is not None
        self.num_batches_tracked.add_(1)
        momentum: Any = self.num_batches_tracked.double().reciprocal() if self.momentum is None else self.momentum
        for running, value in ((self.running_mean, mean), (self.running_var, variance * (count / max(count - 1, 1)))):
            if count and running is not None:
                weight = momentum.to(running.dtype) if self.momentum is None else momentum
                running.lerp_(value.to(running.dtype), weight)


@cache
def _synced_class(own: Any) -> Any:
    """A derived class keeps its `forward`, which calls the one above."""
    if issubclass(own, SyncBatchNorm):  # of a copy
        return own
    return SyncBatchNorm if own is torch.nn.SyncBatchNorm else type(own.__name__, (own, SyncBatchNorm), {})
