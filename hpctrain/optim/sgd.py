"""Stochastic gradient descent, plain and with momentum, as torch.optim.SGD without dampening."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.optim.optimizer import Array, Optimizer, ValueAndGradient


class Sgd(Optimizer):
    """value -= lr * gradient."""

    def _update(self, value: Array, gradient: Array, slots: list[Array], scratch: Array, lr: float) -> None:
        _sgd(gradient, lr, value, scratch=scratch)


class Momentum(Optimizer):
    """Polyak 1964: buffer = momentum * buffer + gradient; value -= lr * buffer."""

    slots = ("momentum_buffer",)

    def __init__(
        self,
        parameters: Sequence[tuple[str, ValueAndGradient]],
        lr: float,
        momentum: float = 0.9,
        weight_decay: float = 0.0,
    ) -> None:
        super().__init__(parameters, lr, weight_decay)
        self.momentum = momentum

    def _update(self, value: Array, gradient: Array, slots: list[Array], scratch: Array, lr: float) -> None:
        (buffer,) = slots
        _momentum(gradient, self.momentum, lr, value, buffer, scratch=scratch)


class Nesterov(Momentum):
    """Sutskever et al. 2013: the buffer of `Momentum`; value -= lr * (gradient + momentum * buffer)."""

    def _update(self, value: Array, gradient: Array, slots: list[Array], scratch: Array, lr: float) -> None:
        (buffer,) = slots
        _nesterov(gradient, self.momentum, lr, value, buffer, scratch=scratch)


@fused(Elementwise("sgd", "T gradient, T lr", "T value", "value -= gradient * lr"))
def _sgd(gradient: Array, lr: float, value: Array, *, scratch: Array) -> None:
    np.multiply(gradient, lr, out=scratch)
    value -= scratch


_WITH_BUFFER = "T gradient, T momentum, T lr", "T value, T buffer"
_NEXT_BUFFER = "buffer = buffer * momentum + gradient"


@fused(Elementwise("momentum", *_WITH_BUFFER, f"{_NEXT_BUFFER}; value -= buffer * lr"))
def _momentum(gradient: Array, momentum: float, lr: float, value: Array, buffer: Array, *, scratch: Array) -> None:
    buffer *= momentum
    buffer += gradient
    np.multiply(buffer, lr, out=scratch)
    value -= scratch


@fused(Elementwise("nesterov", *_WITH_BUFFER, f"{_NEXT_BUFFER}; value -= (buffer * momentum + gradient) * lr"))
def _nesterov(gradient: Array, momentum: float, lr: float, value: Array, buffer: Array, *, scratch: Array) -> None:
    buffer *= momentum
    buffer += gradient
    np.multiply(buffer, momentum, out=scratch)
    scratch += gradient
    scratch *= lr
    value -= scratch
