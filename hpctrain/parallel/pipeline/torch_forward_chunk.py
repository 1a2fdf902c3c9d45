"""Some consecutive layers of a torch module, computed by the module's own `forward`; see `torch_forward_blocks`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import nan
from typing import Any, NoReturn

import torch

from hpctrain.errors import ModelError
from hpctrain.tracing.torch_pytree import call_with, each_tensor, tensors_in


@dataclass(frozen=True)
class LayerList:
    """A list of layers, which `forward` calls one after the other.

    Attributes:
        around: the module, its submodules that contain the list, and the list.
        results: the structure of each layer's result, without its numbers, in evaluation and in training mode.
        absent: parameters of the module whose values this rank does not have.
    """

    around: Sequence[torch.nn.Module]
    results: Sequence[Sequence[Any]]
    absent: list[torch.nn.Parameter] = field(default_factory=list)


class ForwardChunk(torch.nn.Module):
    """Some layers, computed by the `forward` of their module, which is not a submodule of this one.

    Attributes:
        inputs: of the module in the next pass; see `torch_pytree.call_with`.
    """

    inputs: Any = None

    def __init__(self, layers: LayerList, numbers: range) -> None:
        super().__init__()
        self._layers, self._numbers = layers, numbers
        self._may_be_nan = False  # of itself, as where training diverges

    def forward(self, x: Any) -> Any:
        """From the activations of the previous layer; the first chunk takes the inputs.

        Raises ModelError if the result depends on what only other chunks have.
        """
        result = self.compute(x)
        if self._numbers.start and not self._may_be_nan and _has_nan(result):
            self._may_be_nan = _has_nan(self._compute_with_zeros(x))
            if not self._may_be_nan:
                raise ModelError(
                    f"the layers from {self._numbers.start} on need more than one tensor from those before them, which "
                    "the example inputs did not show: pass example_inputs like those in training, or define where the "
                    "model can be cut with a method such as def pipeline_blocks(self): return [self.embedding, "
                    "*self.layers, self.head]"
                )
        return result

    @torch.no_grad()
    def _compute_with_zeros(self, x: Any) -> Any:
        """The result if everything that only other chunks have was 0."""
        before = [its.data for its in self._layers.absent]
        for its in self._layers.absent:
            its.data = filled(its, its.dtype, 0.0)
        try:
            return self.compute(x, 0.0)
        finally:
            for its, data in zip(self._layers.absent, before, strict=True):
                its.data = data

    def compute(self, x: Any, lacking: float = nan) -> Any:
        """As `forward`, without a check. `lacking`: the number for activations that only other chunks have."""
        begin, end = self._numbers.start, self._numbers.stop
        *_, holder = around = self._layers.around
        before = dict(holder._modules)
        layers: list[Any] = [*before.values()]
        instead = [*layers]
        if begin:
            nothing = torch.full_like(x, lacking)
            for parameter in self._layers.absent:
                if parameter.dtype != x.dtype:  # with mixed precision
                    parameter.data = filled(parameter, x.dtype, lacking)
            for number, result in enumerate(self._layers.results[layers[begin].training][:begin]):
                instead[number] = LayerStandIn(layers[number], partial(_pass_over, result, nothing))
            instead[begin] = LayerStandIn(layers[begin], partial(_begin, layers[begin], x))
        if end < len(layers):
            instead[end] = LayerStandIn(layers[end], _end)
        for module in around:
            module.training = layers[begin].training
        holder._modules.update(zip(before, instead, strict=True))
        try:
            # the module may change its inputs in place, and other chunks need them too
            return call_with(around[0], each_tensor(self.inputs if begin else x, torch.clone))
        except _Ended as ended:
            return ended.activations
        finally:
            holder._modules.update(before)


class LayerStandIn(torch.nn.Module):
    """Replaces a layer and has its attributes."""

    def __init__(self, layer: torch.nn.Module, answer: Callable[..., Any]) -> None:
        super().__init__()
        self._instead = layer, answer  # a tuple, so that the layer is not registered as a submodule

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["_instead"][0], name)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Whatever is given to the layer."""
        return self._instead[1](args, kwargs)


class _Ended(BaseException):
    """The layers of a chunk are computed. Not derived from Exception, because the module might catch it."""

    def __init__(self, activations: Any) -> None:
        super().__init__()
        self.activations = activations


def _pass_over(result: Any, nothing: torch.Tensor, *_: Any) -> Any:
    """The return value of a layer without computing it: activations of the right shape, and all other values."""
    is_first = iter([True])
    return each_tensor(result, lambda its: (nothing if next(is_first, False) else its).detach())


def _begin(layer: torch.nn.Module, activations: torch.Tensor, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Call a layer with these activations instead of the first tensor argument."""
    given = [*args, *kwargs.values()]
    first = next((number for number, its in enumerate(given) if isinstance(its, torch.Tensor)), 0)
    given[first] = activations
    return layer(*given[: len(args)], **dict(zip(kwargs, given[len(args) :], strict=True)))


def _end(args: tuple[Any, ...], kwargs: dict[str, Any]) -> NoReturn:
    raise _Ended(next(tensors_in([args, kwargs]), None))


def filled(tensor: torch.Tensor, dtype: torch.dtype, number: float) -> torch.Tensor:
    """A tensor of the same shape with a single number in memory."""
    return torch.full((), number, dtype=dtype, device=tensor.device).expand(tensor.shape)


def _has_nan(value: Any) -> bool:
    with torch._C.DisableTorchFunctionSubclass():  # logits of some classes refuse to be added up
        return any(bool(its.detach().sum().isnan()) for its in tensors_in(value))
