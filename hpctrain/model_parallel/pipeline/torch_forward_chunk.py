"""Some consecutive layers of a torch module, computed by the module's own `forward`; see `torch_forward_blocks`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from math import nan
from typing import Any, NoReturn

import torch

from hpctrain.errors import ModelError
from hpctrain.model_parallel.checks.late_reads import LateReads
from hpctrain.model_parallel.parts.torch_user_hooks import hooks_called_by
from hpctrain.model_parallel.pipeline.torch_module_chunk import ChunkEnded, ModuleChunk
from hpctrain.model_parallel.pipeline.torch_other_stages import (
    OfOtherStage,
    can_be_nan,
    computing_with,
    filled,
    shape_only,
)
from hpctrain.parallel.adapters.torch_precision import is_conversion
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in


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
        inside = {module for layer in layers.around[-1].children() for module in layer.modules()}
        self._beside = [module for module in layers.around[0].modules() if module not in inside]
        self._not_needed: set[torch.nn.Module] = set()
        self._has_begun = False  # whether the pass has reached the first layer
        self._may_be_nan = False  # of itself, as where training diverges
        self._has_trained = self._had_nan = False
        self._nans = LateReads()

    def forward(self, x: Any) -> Any:
        """From the activations of the previous layer; the first chunk takes the inputs.

        Raises ModelError if the result depends on what only other chunks have.
        """
        result = self.compute(x)
        if self._numbers.start and not self._may_be_nan and self._is_due(result) and _has_nan(result):
            self._may_be_nan = _has_nan(self._compute_with_zeros(x))
            if not self._may_be_nan:
                raise ModelError(
                    f"the layers from {self._numbers.start} on need more than one tensor from those before them, which "
                    "the example inputs did not show: pass example_inputs like those in training, or define where the "
                    "model can be cut with a method such as def pipeline_blocks(self): return [self.embedding, "
                    "*self.layers, self.head]"
                )
        return result

    def _is_due(self, result: Any) -> bool:
        """Whether to look for NaN at once. Training on a GPU does so in its first pass, and after one that had some."""
        tensors = [*tensors_in(result)]
        if self._had_nan or not (torch.is_grad_enabled() and all(tensor.is_cuda for tensor in tensors)):
            return True
        is_first, self._has_trained = not self._has_trained, True
        self._had_nan = any(self._nans.take())
        with internals.DisableTorchFunction():
            for tensor in tensors:
                self._nans.add(tensor.detach().sum().isnan())
        return is_first or self._had_nan

    def assign(self, layers: Sequence[torch.nn.Module]) -> Sequence[torch.Tensor]:
        """The chunk also computes the others beside the list, perhaps with weights that it has for another purpose."""
        needed = {*layers, *self._layers.around}
        self._not_needed = {module for module in self._beside if module not in needed and [*module.parameters()]}
        return self._repeat_iterations([*layers, *(inner for outer in self._not_needed for inner in outer.modules())])

    def own_blocks(self) -> Mapping[int, torch.nn.Module]:
        """Its layers."""
        layers: list[Any] = [*self._layers.around[-1]._modules.values()]
        return {number: layers[number] for number in self._numbers}

    def earlier_blocks(self) -> Sequence[torch.nn.Module]:
        """The layers before them."""
        layers: list[Any] = [*self._layers.around[-1]._modules.values()]
        return layers[: self._numbers.start]

    def with_other_stages(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """They are "not a number", which integers cannot be."""
        for tensor in tensors_in([args, kwargs]):
            if isinstance(tensor, OfOtherStage) and tensor.is_meta:  # in a hook
                with computing_with(None):
                    return func(*args, **kwargs)
            if isinstance(tensor, OfOtherStage) and not (can_be_nan(tensor) or tensor.is_copy):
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
                # The dtype differs with mixed precision. A loss may have borrowed the values.
                wanted = dtype if tensor.is_floating_point() and dtype.is_floating_point else tensor.dtype
                if (again or tensor.dtype != wanted) and isinstance(tensor, OfOtherStage):
                    tensor.data = filled(tensor, wanted, number)

    def compute(self, x: Any, lacking: float = nan) -> Any:
        """As `forward`, without a check. `lacking`: the number for activations that only other chunks have."""
        begin, end = self._numbers.start, self._numbers.stop
        holder = self._layers.around[-1]
        before = dict(holder._modules)
        layers: list[Any] = [*before.values()]
        instead = [*layers]
        self.__dict__["_has_begun"] = not begin
        receiver: list[int] = []  # the number of the layer that gets x in this pass
        for number, call in enumerate(self.compiled(layers[begin:end]), begin):
            if begin or call is not layers[number]:
                instead[number] = LayerStandIn(layers[number], partial(self._own_layer, call, number, receiver, x))
        if begin:
            nothing = torch.full_like(x, lacking)
            if x.is_floating_point():
                self._fill_absent(x.dtype, lacking)
            for number, result in enumerate(self._layers.results[layers[begin].training][:begin]):
                instead[number] = LayerStandIn(layers[number], partial(_pass_over, result, nothing))
        reached: list[int] = []  # later layers
        for number in range(end, len(layers)):
            instead[number] = LayerStandIn(layers[number], partial(self._later_layer, reached, x))
        holder._modules.update(zip(before, instead, strict=True))
        try:
            with hooks_called_by(self._hook, self._beside) if begin else nullcontext():
                # the module may change its inputs in place, and other chunks need them too
                result = self.call_module(each_tensor(self.inputs if begin else x, torch.clone))
        finally:
            holder._modules.update(before)
        if not (reached if end < len(layers) else self._has_begun):
            raise ModelError(
                f"forward() has called none of its layers from {end if end < len(layers) else begin} on, but a stage "
                "of the pipeline begins there: let a layer return its input instead of leaving it out"
            )
        return result

    def _own_layer(
        self,
        layer: Callable[..., Any],
        number: int,
        receiver: list[int],
        x: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """The first that is called gets these activations instead of its first tensor argument.

        It also gets them when `torch.utils.checkpoint` calls it again, with the placeholder that it has kept.
        """
        if not self._has_begun:
            self.__dict__["_has_begun"] = True
            receiver.append(number)
        if number not in receiver:
            return layer(*args, **kwargs)
        if x.requires_grad and not internals.is_fwd_grad_enabled():  # in a reentrant checkpoint, which does not know x
            self.__dict__["may_detach"] = False
        given = [*args, *kwargs.values()]
        first = next((place for place, value in enumerate(given) if isinstance(value, torch.Tensor)), 0)
        given[first] = x
        return layer(*given[: len(args)], **dict(zip(kwargs, given[len(args) :], strict=True)))

    def _later_layer(self, reached: list[int], x: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> NoReturn:
        reached.append(1)
        raise ChunkEnded(next(tensors_in([args, kwargs]), None) if self._has_begun else x)

    def _hook(self, hook: Callable[..., Any], _: bool, module: torch.nn.Module, *given: Any) -> Any:
        """Before the first layer, hooks may change shapes. One that reads what another chunk computes ends there."""
        if is_conversion(hook):  # it reads no values, and the search for NaN would wait for a GPU
            return hook(module, *given)
        hides_all = module in self._not_needed
        if self._has_begun or module is self.module or not (hides_all or _has_nan(given)):
            return hook(module, *given)
        hidden = {x: shape_only(x, f"the activations of a {type(module).__name__}") for x in tensors_in(given)}
        hidden = {x: unknown for x, unknown in hidden.items() if hides_all or _has_nan(x)}
        try:
            result = hook(module, *each_tensor(given, lambda x: hidden.get(x, x)))
        except ModelError:
            return None
        originals = {unknown: x for x, unknown in hidden.items()}
        return each_tensor(result, lambda x: originals.get(x, filled(x, x.dtype, nan).clone() if x.is_meta else x))


class LayerStandIn(torch.nn.Module):
    """Replaces a layer for one pass, and has its attributes."""

    def __init__(self, layer: torch.nn.Module, answer: Callable[..., Any]) -> None:
        """Without that of Module, which takes as long as a small layer."""
        self.__dict__["_instead"] = layer, answer

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__["_instead"][0], name)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Whatever is given to the layer, which calls its hooks itself."""
        return self._instead[1](args, kwargs)

    __call__ = forward


def _pass_over(result: Any, nothing: torch.Tensor, *_: Any) -> Any:
    """The return value of a layer without computing it: activations of the right shape, and all other values."""
    is_first = iter([True])
    return each_tensor(result, lambda its: (nothing if next(is_first, False) else its).detach())


def _without_gradient(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach() if isinstance(tensor, OfOtherStage) and tensor.requires_grad else tensor


def _has_nan(value: Any) -> bool:
    with internals.DisableTorchFunctionSubclass():  # logits of some classes refuse to be added up
        return any(bool(its.detach().sum().isnan()) for its in tensors_in(value))
