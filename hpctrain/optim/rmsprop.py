"""RMSprop: Tieleman and Hinton 2012, lecture 6.5 of "Neural networks for machine learning"."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.optim.optimizer import Array, Optimizer, ValueAndGradient


class RmsProp(Optimizer):
    """The optimizer RMSprop, like torch.optim.RMSprop.

    A step computes `square = alpha * square + (1 - alpha) * gradient**2`, and then
    `value -= lr * gradient / (sqrt(square) + eps)`.

    Args:
        parameters: pairs of a name and a `Parameter`, as `model.named_parameters()` returns them.
        lr: the learning rate.
        alpha: the share of the old value in the running mean of the squared gradient.
        eps: is added to the square root, so that the step never divides by 0.
        weight_decay: this multiple of the weights is added to the gradient (L2 regularisation).
    """

    slots = ("square_avg",)

    def __init__(
        self,
        parameters: Sequence[tuple[str, ValueAndGradient]],
        lr: float,
        alpha: float = 0.99,
        eps: float = 1e-8,
        weight_decay: float = 0.0,
    ) -> None:
        super().__init__(parameters, lr, weight_decay)
        self.alpha, self.eps = alpha, eps

    def _update(self, value: Array, gradient: Array, slots: list[Array], scratch: Array, lr: float) -> None:
        (square,) = slots
        _rmsprop(gradient, self.alpha, 1 - self.alpha, self.eps, lr, value, square, scratch=scratch)


@fused(
    Elementwise(
        "rmsprop",
        "T gradient, T alpha, T rest, T eps, T lr",
        "T value, T square",
        "square = square * alpha + gradient * gradient * rest; value -= gradient / (sqrt(square) + eps) * lr",
    )
)
def _rmsprop(
    gradient: Array, alpha: float, rest: float, eps: float, lr: float, value: Array, square: Array, *, scratch: Array
) -> None:
    square *= alpha
    np.multiply(gradient, gradient, out=scratch)
    scratch *= rest
    square += scratch
    np.sqrt(square, out=scratch)
    scratch += eps
    np.divide(gradient, scratch, out=scratch)
    scratch *= lr
    value -= scratch
