"""Dropout of activations that are split among the ranks of the tensor axis, with the mask of one process, in torch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from zlib import crc32

import torch

from hpctrain.errors import ModelError
from hpctrain.layout.blocks import block
from hpctrain.model_parallel.checks.torch_same_samples import random_state
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_dropout import KeyedDropout
from hpctrain.torch_support import internals

Cuts = tuple[tuple[int, int] | None, ...]
"""For each call of a layer in a pass: the divided dim of its input, and its whole length; None: not divided."""

_MOST_CALLS = 4096  # remembered at most; enough for several passes at the same time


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
        if internals.graph_task_id() == -1:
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


def split_dropout(layer: Any, calls: DropoutCalls, axis: TensorAxis) -> Callable[[], None]:
    """Make a dropout layer draw the mask of whole activations. If a dim is divided, each rank has its block.

    Returns a function that undoes this.
    """
    own_class = type(layer)
    layer._calls, layer._axis = calls, axis
    layer.__class__ = SplitKeyedDropout if own_class is KeyedDropout else SplitDropout

    def undo() -> None:
        del layer._calls, layer._axis
        layer.__class__ = own_class

    return undo


class SplitDropout(torch.nn.Dropout):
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


class SplitKeyedDropout(KeyedDropout):
    """The same for dropout that is keyed by sample, as in pipeline stages."""

    _calls: DropoutCalls
    _axis: TensorAxis

    def _is_keyed(self, input: torch.Tensor) -> bool:
        """Masks by pass fit any shape. Without keys, the ranks would drop the same places of their parts."""
        return super()._is_keyed(input) or (self._ids is not None and self._has_masks_by_pass(input))

    def _part_key(self) -> int:
        return 0 if self._calls.next_cut(None) is None else self._axis.rank

    def _draw(self, input: torch.Tensor) -> torch.Tensor:
        cut = self._calls.next_cut(None)
        if cut is None:
            return super()._draw(input)
        dim, length = cut
        own = block(length, self._axis.size, self._axis.rank)
        whole = super()._draw(input.new_empty(1).expand(*input.shape[:dim], length, *input.shape[dim + 1 :]))
        return whole.narrow(dim, own.start, own.stop - own.start)
