"""Finds calls of `register_hook` that would change the gradient of a tensor which several stages use.

Each stage computes for itself what a module makes before its layers, such as a long skip connection. A hook that a
layer adds would be on the tensor of one stage, and miss the gradients of the others. One that the module adds would get
the share of each stage separately, which is right only if it is linear. One that it adds after its layers would
exist only on the last stage.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

_Hook = Callable[[torch.Tensor], Any]
_LARGE = 8192.0  # beyond the bounds of a hook that clamps, and exact in 16 bits


def hooked_inputs(layer: torch.nn.Module, compute: Callable[[], Any]) -> set[int]:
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


def nonlinear_hooks_before(layer: torch.nn.Module, compute: Callable[[], Any]) -> tuple[Any, list[torch.Tensor]]:
    """The result of `compute`, and the tensors that get a hook that is not linear before it calls the layer."""
    early: list[tuple[torch.Tensor, _Hook]] = []
    with _AddedHooks() as hooks, layer.register_forward_pre_hook(lambda *_: early.extend(hooks.added), prepend=True):
        result = compute()
    return result, [x for x, hook in early if not _is_linear(hook, x)]


def changing_hooks_after(layer: torch.nn.Module, compute: Callable[[], Any]) -> tuple[Any, list[torch.Tensor]]:
    """The layer's input in `compute`, and other activations that get a hook which changes gradients after its call."""
    inputs: list[torch.Tensor] = []

    def after(_: Any, args: Any, kwargs: Any, __: Any) -> None:
        inputs[:] = [next(tensors_in([args, kwargs]))]
        hooks.added.clear()

    with _AddedHooks() as hooks, layer.register_forward_hook(after, with_kwargs=True):
        compute()
    late = [(x, hook) for x, hook in hooks.added if not x.is_leaf and x is not inputs[0]]
    return inputs, [x for x, hook in late if _changes_gradient(hook, x)]


def without_layer(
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
