"""Stochastic gradient descent, plain and with momentum, as torch.optim.SGD without dampening."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.optim.optimizer import Array, Optimizer, ValueAndGradient


class Sgd(Optimizer):
    """Stochastic gradient descent, like torch.optim.SGD: `value -= lr * gradient`.

    Args:
        parameters: pairs of a name and a `Parameter`, as `model.named_parameters()` returns them.
        lr: the learning rate.
        weight_decay: this multiple of the weights is added to the gradient (L2 regularisation).

    Example:
        layer = hpctrain.nn.Linear(np, 4, 2)
        optimizer = hpctrain.optim.Sgd(layer.named_parameters(), lr=0.1)
        layer.bias.gradient += 1
        optimizer.step()
        assert np.allclose(layer.bias.value, -0.1)
    """

    def _update(self, value: Array, gradient: Array, slots: list[Array], scratch: Array, lr: float) -> None:
        _sgd(gradient, lr, value, scratch=scratch)


class Momentum(Optimizer):
    """Stochastic gradient descent with momentum (Polyak 1964), like torch.optim.SGD with `momentum`.

    A step computes `buffer = momentum * buffer + gradient`, and then `value -= lr * buffer`.

    Args:
        parameters: pairs of a name and a `Parameter`, as `model.named_parameters()` returns them.
        lr: the learning rate.
        momentum: the factor by which each step multiplies the buffer.
        weight_decay: this multiple of the weights is added to the gradient (L2 regularisation).
    """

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
    """Stochastic gradient descent with Nesterov momentum, like torch.optim.SGD with `nesterov=True`.

    A step computes `buffer = momentum * buffer + gradient`, and then `value -= lr * (gradient + momentum * buffer)`.
    See Sutskever et al. 2013.

    Args:
        parameters: pairs of a name and a `Parameter`, as `model.named_parameters()` returns them.
        lr: the learning rate.
        momentum: the factor by which each step multiplies the buffer.
        weight_decay: this multiple of the weights is added to the gradient (L2 regularisation).
    """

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
