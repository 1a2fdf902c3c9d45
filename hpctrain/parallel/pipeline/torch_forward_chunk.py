"""Some consecutive layers of a torch module, computed by the module's own `forward`; see `torch_forward_blocks`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import nan
from typing import Any, NoReturn

import torch

from hpctrain.errors import ModelError
from hpctrain.parallel.pipeline.torch_module_chunk import ChunkEnded, ModuleChunk
from hpctrain.parallel.pipeline.torch_other_stages import OfOtherStage, filled
from hpctrain.parallel.torch_part import plain
from hpctrain.tracing.torch_pytree import each_tensor, tensors_in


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
    absent: list[torch.Tensor] = field(default_factory=list)


class ForwardChunk(ModuleChunk):
    """Some layers, computed by the `forward` of their module."""

    def __init__(self, layers: LayerList, numbers: range) -> None:
        super().__init__(layers.around[0], layers.around[1:])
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

    def with_other_stages(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """They are "not a number", which integers cannot be."""
        for tensor in tensors_in([args, kwargs]):
            if isinstance(tensor, OfOtherStage) and not tensor.is_floating_point():
                tensor.refuse("forward()")
        with plain():
            return func(*each_tensor(args, _without_gradient), **each_tensor(kwargs, _without_gradient))

    @torch.no_grad()
    def _compute_with_zeros(self, x: Any) -> Any:
        """The result if everything that only other chunks have was 0."""
        try:
            self._fill_absent(x.dtype, 0.0, again=True)
            return self.compute(x, 0.0)
        finally:
            self._fill_absent(x.dtype, nan, again=True)

    def _fill_absent(self, dtype: torch.dtype, number: float, *, again: bool = False) -> None:
        with plain():
            for tensor in self._layers.absent:
                if again or tensor.dtype != dtype:  # with mixed precision
                    tensor.data = filled(tensor, dtype, number)

    def compute(self, x: Any, lacking: float = nan) -> Any:
        """As `forward`, without a check. `lacking`: the number for activations that only other chunks have."""
        begin, end = self._numbers.start, self._numbers.stop
        holder = self._layers.around[-1]
        before = dict(holder._modules)
        layers: list[Any] = [*before.values()]
        instead = [*layers]
        own = self.compiled(layers[begin:end])
        for number, call in enumerate(own, begin):
            if call is not layers[number]:
                instead[number] = LayerStandIn(layers[number], partial(_call, call))
        if begin:
            nothing = torch.full_like(x, lacking)
            if x.is_floating_point():
                self._fill_absent(x.dtype, lacking)
            for number, result in enumerate(self._layers.results[layers[begin].training][:begin]):
                instead[number] = LayerStandIn(layers[number], partial(_pass_over, result, nothing))
            instead[begin] = LayerStandIn(layers[begin], partial(_begin, own[0], x))
        if end < len(layers):
            instead[end] = LayerStandIn(layers[end], _end)
        holder._modules.update(zip(before, instead, strict=True))
        try:
            # the module may change its inputs in place, and other chunks need them too
            return self.call_module(each_tensor(self.inputs if begin else x, torch.clone))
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


def _pass_over(result: Any, nothing: torch.Tensor, *_: Any) -> Any:
    """The return value of a layer without computing it: activations of the right shape, and all other values."""
    is_first = iter([True])
    return each_tensor(result, lambda its: (nothing if next(is_first, False) else its).detach())


def _without_gradient(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach() if isinstance(tensor, OfOtherStage) else tensor


def _call(layer: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    return layer(*args, **kwargs)


def _begin(layer: Callable[..., Any], activations: torch.Tensor, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Call a layer with these activations instead of the first tensor argument."""
    given = [*args, *kwargs.values()]
    first = next((number for number, its in enumerate(given) if isinstance(its, torch.Tensor)), 0)
    given[first] = activations
    return layer(*given[: len(args)], **dict(zip(kwargs, given[len(args) :], strict=True)))


def _end(args: tuple[Any, ...], kwargs: dict[str, Any]) -> NoReturn:
    raise ChunkEnded(next(tensors_in([args, kwargs]), None))


def _has_nan(value: Any) -> bool:
    with torch._C.DisableTorchFunctionSubclass():  # logits of some classes refuse to be added up
        return any(bool(its.detach().sum().isnan()) for its in tensors_in(value))
