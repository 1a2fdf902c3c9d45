"""Whole parameters and inputs that each rank of the tensor axis uses only for its part of the activations.

Each rank then computes only a part of their gradients. The check of placements finds them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import count
from typing import Any, NoReturn

import torch
from torch.utils.hooks import RemovableHandle

from hpctrain.errors import ModelError
from hpctrain.nn.tensor_axis import Operator, TensorAxis
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_pytree import each_tensor


class PartialGradients:
    """Sums the gradients of such parameters.

    Only gradients from the module itself are summed. Other gradients, such as that of a penalty in the loss, are the
    same on all ranks.
    """

    def __init__(self, model: torch.nn.Module, parameters: Sequence[torch.nn.Parameter], axis: TensorAxis) -> None:
        partial_ones = {*parameters}
        self._places: list[tuple[dict[str, Any], str]] = [
            (module._parameters, name)
            for module in model.modules()
            for name, parameter in module._parameters.items()
            if parameter in partial_ones
        ]
        self._before: list[torch.Tensor] = []  # the parameters, or what `functional_call` has put in their places
        self._operator = axis.used_by_all
        self._depth = 0  # of calls: stages, and activations that are computed again, begin inside the model
        self._hooks: list[RemovableHandle] = []
        for module in model.modules():
            if not partial_ones.isdisjoint(module.parameters()):
                self._hooks.append(module.register_forward_pre_hook(self._begin))
                self._hooks.append(module.register_forward_hook(self._end, always_call=True))

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()

    @eager
    def _begin(self, *_: Any) -> None:
        if not self._depth:
            self._before = [parameters[name] for parameters, name in self._places]
            with plain():  # it may be freed until its own module computes; the result is in the same memory
                for parameters, name in self._places:
                    parameters[name] = apply_operator(self._operator, parameters[name])
        self._depth += 1

    @eager
    def _end(self, *_: Any) -> None:
        self._depth = max(self._depth - 1, 0)  # others' hooks may have failed before `_begin`
        if not self._depth:
            for (parameters, name), parameter in zip(self._places, self._before, strict=False):
                parameters[name] = parameter
            self._before = []


def suspend_partial_gradients(layers: Sequence[torch.nn.Module], undo: ExitStack) -> None:
    """Remove its hooks from layers until `undo` closes. Those of a module around them must have run."""
    for layer in layers:
        for kind in ("_forward_pre_hooks", "_forward_hooks"):
            hooks = vars(layer)[kind]
            if hooks:
                undo.callback(vars(layer).update, {kind: hooks})
                vars(layer)[kind] = OrderedDict(
                    (key, hook)
                    for key, hook in hooks.items()
                    if not isinstance(getattr(hook, "__self__", None), PartialGradients)
                )


@eager
def refuse_input_gradients(numbers: Sequence[int], _: Any, args: Any, kwargs: Any) -> Any:
    """A forward pre-hook: backward passes that reach the input tensors with these numbers raise ModelError."""
    places = count()

    def guarded(x: torch.Tensor) -> torch.Tensor:
        return apply_operator(Operator(backward=_refuse), x) if next(places) in numbers and x.requires_grad else x

    return each_tensor((args, kwargs), guarded)


def _refuse(_: torch.Tensor) -> NoReturn:
    raise ModelError(
        "the gradient with respect to an input of the model would be incomplete, because the model combines that "
        "input, or a function of it, with divided activations: there, pass it through a torch.nn.Identity() first, "
        "and place that layer by replicated()"
    )
