"""Finds calls of `register_hook` that would change the gradient of a tensor which several stages use.

Each stage computes for itself what a module makes before its layers, such as a long skip connection. A hook that a
layer adds would be on the tensor of one stage, and miss the gradients of the others. One that the module adds would get
the share of each stage separately, which is right only if it is linear. One that it adds after its layers would
exist only on the last stage.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from hpctrain.errors import ModelError
from hpctrain.model_parallel.pipeline.torch_forward_chunk import ForwardChunk
from hpctrain.model_parallel.pipeline.torch_stage_checks import tolerating_errors, used_for
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor, tensors_in

_Hook = Callable[[torch.Tensor], Any]
_LARGE = 8192.0  # beyond the bounds of a hook that clamps, and exact in 16 bits


class HookCheck:
    """Finds such calls by passes of single layers, and of the whole module, in training mode."""

    def __init__(
        self,
        module: torch.nn.Module,
        path: str,
        given: Sequence[Any],
        chunk: Callable[[int], ForwardChunk],
        restore: Callable[[], None],
    ) -> None:
        """For the list of layers at `path`.

        `given`: the inputs of the module, the activations that each further layer gets, and the outputs.
        `chunk` returns one layer, by its number, ready for a pass. `restore` undoes what passes have changed.
        """
        self._module, self._path, self._given = module, path, given
        self._chunk, self._restore = chunk, restore

    @torch.enable_grad()
    def check(self, layers: list[torch.nn.Module], needed: list[set[torch.Tensor]]) -> None:
        """Raise ModelError if a hook would act otherwise in stages. `needed`: the parameters of each layer."""
        for number, layer in enumerate(layers):
            # Only layers that need the same trained parameters can compute the same tensor with a gradient.
            others = (*needed[:number], *needed[number + 1 :])
            if any(parameter.requires_grad for other in others for parameter in other & needed[number]):
                self._check_hooks_of_layer(number, layer)
                if number:
                    self._check_hooks_of_module(number, layer)
        self._check_late_hooks(layers)

    def _check_late_hooks(self, layers: list[torch.nn.Module]) -> None:
        """Raise ModelError if the end of `forward` hooks a tensor that earlier layers have used."""
        inputs, x = each_tensor((self._given[0], self._given[-2]), lambda tensor: tensor.detach().clone())
        with tolerating_errors():
            _, hooked = _changing_hooks_after(layers[-1], partial(self._chunk(len(layers) - 1).compute, x))
            if hooked and used_for(*_changing_hooks_after(layers[-1], partial(call_with, self._module, inputs))):
                raise ModelError(
                    f'{type(self._module).__name__}.forward calls register_hook() after its "{self._path}", for a '
                    "tensor that they have used, but earlier stages never reach that line: call it before the layers"
                )
        self._restore()

    def _check_hooks_of_module(self, number: int, layer: torch.nn.Module) -> None:
        """Raise ModelError if this later layer needs an early tensor whose hook must get the whole gradient."""
        x = each_tensor(self._given[number], lambda tensor: tensor.detach().clone())
        with tolerating_errors():
            result, hooked = _nonlinear_hooks_before(layer, partial(self._chunk(number).compute, x))
            if hooked and used_for(result, hooked):
                raise ModelError(
                    f"{type(self._module).__name__}.forward clamps or normalizes, with register_hook(), the gradient "
                    f'of a tensor that skips to layer {number} of "{self._path}", but each stage would give the hook '
                    "only its share of that gradient: use shard=... or tensor=... instead of pipeline=..."
                )
        self._restore()

    def _check_hooks_of_layer(self, number: int, layer: torch.nn.Module) -> None:
        """Raise ModelError if the layer hooks an input that others use too; only then the whole module is computed."""
        inputs, x = each_tensor((self._given[0], self._given[number]), torch.clone)
        with tolerating_errors():
            hooked = _hooked_inputs(layer, partial(self._chunk(number).compute, x))
            if hooked and used_for(*_without_layer(layer, hooked, partial(call_with, self._module, inputs))):
                raise ModelError(
                    f'layer {number} of "{self._path}" changes the gradient of an input with register_hook(), but '
                    "other stages would use that input without the hook. If it is meant for this layer alone, write "
                    "x = x.clone() before it; otherwise use shard=... or tensor=... instead of pipeline=..."
                )
        self._restore()


def _hooked_inputs(layer: torch.nn.Module, compute: Callable[[], Any]) -> set[int]:
    """The numbers of its tensor arguments to which the layer adds, in `compute`, a hook that changes the gradient."""
    earlier_hooks: list[tuple[torch.Tensor, set[int]]] = []
    hooked = set()

    def before(_: Any, args: Any, kwargs: Any) -> None:
        earlier_hooks[:] = [(x, set(x._backward_hooks or ())) for x in tensors_in([args, kwargs])]

    def after(*_: Any) -> None:
        for number, (x, earlier) in enumerate(earlier_hooks):
            added = [hook for key, hook in (x._backward_hooks or {}).items() if key not in earlier]
            if any(_changes_gradient(hook, x) for hook in added):
                hooked.add(number)

    with layer.register_forward_pre_hook(before, with_kwargs=True, prepend=True), layer.register_forward_hook(after):
        compute()
    return hooked


def _result(hook: _Hook, x: torch.Tensor, value: float) -> torch.Tensor:
    """What the hook makes of a gradient that is `value` everywhere."""
    gradient = torch.full_like(x, value)
    result: torch.Tensor | None = hook(gradient)
    return gradient if result is None else result


def _changes_gradient(hook: _Hook, x: torch.Tensor) -> bool:
    return any(not torch.equal(_result(hook, x, value), torch.full_like(x, value)) for value in (-_LARGE, _LARGE))


def _is_linear(hook: _Hook, x: torch.Tensor) -> bool:
    of_ones = _result(hook, x, 1.0)
    return all(torch.allclose(_result(hook, x, value), of_ones * value) for value in (-_LARGE, _LARGE))


class _AddedHooks(TorchFunctionMode):
    def __init__(self) -> None:
        super().__init__()
        self.added: list[tuple[torch.Tensor, _Hook]] = []

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is torch.Tensor.register_hook:
            self.added.append(args)
        return function(*args, **(kwargs or {}))


def _nonlinear_hooks_before(layer: torch.nn.Module, compute: Callable[[], Any]) -> tuple[Any, list[torch.Tensor]]:
    """The result of `compute`, and the tensors that get a hook that is not linear before it calls the layer."""
    early: list[tuple[torch.Tensor, _Hook]] = []
    with _AddedHooks() as hooks, layer.register_forward_pre_hook(lambda *_: early.extend(hooks.added), prepend=True):
        result = compute()
    return result, [x for x, hook in early if not _is_linear(hook, x)]


def _changing_hooks_after(layer: torch.nn.Module, compute: Callable[[], Any]) -> tuple[Any, list[torch.Tensor]]:
    """The layer's input in `compute`, and other activations that get a hook which changes gradients after its call."""
    inputs: list[torch.Tensor] = []

    def after(_: Any, args: Any, kwargs: Any, __: Any) -> None:
        inputs[:] = [next(tensors_in([args, kwargs]))]
        hooks.added.clear()

    with _AddedHooks() as hooks, layer.register_forward_hook(after, with_kwargs=True):
        compute()
    late = [(x, hook) for x, hook in hooks.added if not x.is_leaf and x is not inputs[0]]
    return inputs, [x for x, hook in late if _changes_gradient(hook, x)]


def _without_layer(
    layer: torch.nn.Module, numbers: set[int], compute: Callable[[], Any]
) -> tuple[Any, list[torch.Tensor]]:
    """The result of `compute` if the layer passes no gradient to these of its tensor arguments, and the arguments."""
    chosen: list[torch.Tensor] = []

    def detach(_: Any, args: Any, kwargs: Any) -> Any:
        chosen.extend(x for number, x in enumerate(tensors_in([args, kwargs])) if number in numbers and x.requires_grad)
        copies = {x: x.detach().requires_grad_().clone() for x in chosen}
        return each_tensor((args, kwargs), lambda x: copies.get(x, x))

    with layer.register_forward_pre_hook(detach, with_kwargs=True, prepend=True):
        return compute(), chosen
