"""Dropout and gradients of a torch module with divided layers, as required by the check of its placements.

Dropout of divided activations must use the same mask as in one process. If all ranks have a parameter completely, but
each computes only a part of its gradient, these parts are summed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from zlib import crc32

import torch
from torch.utils.hooks import RemovableHandle

from hpctrain.errors import ModelError
from hpctrain.layout.blocks import block
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_dropout import KeyedDropout
from hpctrain.parallel.torch_same_samples import random_state

Cuts = tuple[tuple[int, int] | None, ...]
"""For each call of a layer in a pass: the divided dim of its input, and its whole length; None: not divided."""

_MOST_CALLS = 4096  # remembered at most; enough for several passes at the same time


@dataclass(frozen=True)
class PlacementFindings:
    """Results of the check of placements, needed to compute correctly.

    Attributes:
        dropouts: names of dropout layers that get divided activations.
        partial: parameters that all ranks have completely, but for which each computes only a part of the gradient.
    """

    dropouts: Mapping[str, Cuts] = field(default_factory=dict)
    partial: Sequence[str] = ()


class DropoutCalls:
    """Identifies the calls of a layer in a forward pass, by their order.

    `torch.utils.checkpoint` repeats some of them during backward, in another order, but with the same state of the
    random number generator: so a repeated call is recognised by this state.
    """

    def __init__(self, cuts: Cuts) -> None:
        self._cuts = cuts
        self._number = 0
        self._made: dict[int, int] = {}  # number of the call for a checksum of the random state

    def begin_pass(self, *_: object) -> None:
        """Called when a forward pass of the model starts."""
        self._number = 0

    def next_cut(self, device: torch.device | None) -> tuple[int, int] | None:
        """The cut of the current call, which draws random numbers on `device`; None: it draws none.

        Raises ModelError if the call is repeated and cannot be identified.
        """
        if len({*self._cuts}) == 1:
            return self._cuts[0]
        state = 0 if device is None else crc32(random_state(device).numpy().data)
        if torch._C._current_graph_task_id() == -1:
            number = self._number % len(self._cuts)
            self._number += 1
            if device is not None:
                self._made[state] = number
            if len(self._made) > _MOST_CALLS:
                del self._made[next(iter(self._made))]
            return self._cuts[number]
        if state not in self._made:
            raise ModelError(
                "torch.utils.checkpoint repeats a dropout layer that is called several times in a pass, sometimes with "
                "divided activations: use a separate dropout layer for each call"
            )
        return self._cuts[self._made[state]]


def share_dropout(layer: Any, calls: DropoutCalls, axis: TensorAxis) -> Callable[[], None]:
    """Make a dropout layer draw the mask of whole activations. If a dim is divided, each rank has its block.

    Returns a function that undoes this.
    """
    own_class = type(layer)
    layer._calls, layer._axis = calls, axis
    layer.__class__ = SharedKeyedDropout if own_class is KeyedDropout else SharedDropout

    def undo() -> None:
        del layer._calls, layer._axis
        layer.__class__ = own_class

    return undo


class SharedDropout(torch.nn.Dropout):
    """Dropout of divided activations, with the same mask as in one process."""

    _calls: DropoutCalls
    _axis: TensorAxis

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Returns a tensor of the same shape."""
        cut = self._calls.next_cut(input.device) if self.training and 0 < self.p < 1 else None
        if cut is None:
            return super().forward(input)
        dim, length = cut
        own = block(length, self._axis.size, self._axis.rank)
        factors = torch.nn.functional.dropout(
            input.new_ones((*input.shape[:dim], length, *input.shape[dim + 1 :])), self.p
        )
        return input * factors.narrow(dim, own.start, own.stop - own.start)


class SharedKeyedDropout(KeyedDropout):
    """The same for dropout that is keyed by sample, as in pipeline stages."""

    _calls: DropoutCalls
    _axis: TensorAxis

    def _draw(self, input: torch.Tensor) -> torch.Tensor:
        cut = self._calls.next_cut(None)
        if cut is None:
            return super()._draw(input)
        dim, length = cut
        own = block(length, self._axis.size, self._axis.rank)
        whole = super()._draw(input.new_empty(1).expand(*input.shape[:dim], length, *input.shape[dim + 1 :]))
        return whole.narrow(dim, own.start, own.stop - own.start)


class PartialGradients:
    """Sums the gradients of parameters that are complete on every rank, if each rank computes only a part of them.

    Only gradients from the module itself are summed. Other gradients, such as that of a penalty in the loss, are the
    same on all ranks.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        parameters: Sequence[torch.nn.Parameter],
        add_up: Callable[[torch.Tensor], torch.Tensor],
    ) -> None:
        """`add_up` returns the sum over the ranks, which all call it in the same order."""
        partial_ones = {*parameters}
        self._places: list[tuple[dict[str, Any], str, torch.nn.Parameter]] = [
            (module._parameters, name, parameter)
            for module in model.modules()
            for name, parameter in module._parameters.items()
            if parameter in partial_ones
        ]
        self._add_up = add_up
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

    def _begin(self, *_: Any) -> None:
        if not self._depth:
            for parameters, name, parameter in self._places:
                parameters[name] = _SumGradient.apply(parameter, self._add_up)  # type: ignore[no-untyped-call]
        self._depth += 1

    def _end(self, *_: Any) -> None:
        self._depth = max(self._depth - 1, 0)  # others' hooks may have failed before `_begin`
        if not self._depth:
            for parameters, name, parameter in self._places:
                parameters[name] = parameter


class _SumGradient(torch.autograd.Function):
    """The same numbers, in the same memory."""

    @staticmethod
    def forward(ctx: Any, parameter: torch.Tensor, add_up: Callable[[torch.Tensor], torch.Tensor]) -> torch.Tensor:
        ctx.add_up = add_up
        with torch._C.DisableTorchFunctionSubclass():  # it may be freed until its own module computes
            return parameter.detach()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        return ctx.add_up(gradient), None
