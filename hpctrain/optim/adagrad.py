"""Adagrad: Duchi et al. 2011, "Adaptive subgradient methods for online learning and stochastic optimization"."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.optim.optimizer import Array, Optimizer, ValueAndGradient


class Adagrad(Optimizer):
    """The optimizer Adagrad, like torch.optim.Adagrad.

    A step computes `sum += gradient**2`, and then `value -= lr * gradient / (sqrt(sum) + eps)`.

    Args:
        parameters: pairs of a name and a `Parameter`, as `model.named_parameters()` returns them.
        lr: the learning rate.
        eps: is added to the square root, so that the step never divides by 0.
        weight_decay: this multiple of the weights is added to the gradient (L2 regularisation).
    """

    slots = ("sum",)

    def __init__(
        self,
        parameters: Sequence[tuple[str, ValueAndGradient]],
        lr: float,
        eps: float = 1e-8,
        weight_decay: float = 0.0,
    ) -> None:
        super().__init__(parameters, lr, weight_decay)
        self.eps = eps

    def _update(self, value: Array, gradient: Array, slots: list[Array], scratch: Array, lr: float) -> None:
        (total,) = slots
        _adagrad(gradient, self.eps, lr, value, total, scratch=scratch)


@fused(
    Elementwise(
        "adagrad",
        "T gradient, T eps, T lr",
        "T value, T total",
        "total += gradient * gradient; value -= gradient / (sqrt(total) + eps) * lr",
    )
)
def _adagrad(gradient: Array, eps: float, lr: float, value: Array, total: Array, *, scratch: Array) -> None:
    np.multiply(gradient, gradient, out=scratch)
    total += scratch
    np.sqrt(total, out=scratch)
    scratch += eps
    np.divide(gradient, scratch, out=scratch)
    scratch *= lr
    value -= scratch
