"""Finds a layer that changes, by `register_hook`, the gradient of an input that others use too.

Each stage computes for itself what a module makes before its layers, such as a long skip connection. The hook would be
on the tensor of one stage, and miss the gradients of the others.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in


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


def _changes_gradient(hook: Callable[[torch.Tensor], Any], x: torch.Tensor) -> bool:
    large = -1e4  # which a hook that clamps would change
    gradient = torch.full_like(x, large)
    result = hook(gradient)
    return not torch.equal(gradient if result is None else result, torch.full_like(x, large))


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
