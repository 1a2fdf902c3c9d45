"""Adam, with weight decay as L2 regularisation or decoupled from the gradient."""

from __future__ import annotations

from collections.abc import Sequence
from math import sqrt

import numpy as np

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.optim.optimizer import Array, Optimizer, ValueAndGradient


class Adam(Optimizer):
    """Kingma and Ba 2015, "Adam: a method for stochastic optimization".

    mean and square are running means of the gradient and of its square, corrected for their start at 0;
    value -= lr * mean / (sqrt(square) + eps).
    """

    slots = ("exp_avg", "exp_avg_sq")

    def __init__(
        self,
        parameters: Sequence[tuple[str, ValueAndGradient]],
        lr: float,
        beta1: float = 0.9,
        beta2: float = 0.999,
        eps: float = 1e-8,
        weight_decay: float = 0.0,
    ) -> None:
        super().__init__(parameters, lr, weight_decay)
        self.beta1, self.beta2, self.eps = beta1, beta2, eps

    def _update(self, value: Array, gradient: Array, slots: list[Array], scratch: Array, lr: float) -> None:
        self._step(value, gradient, slots, scratch, lr, 1.0)

    def _step(self, value: Array, gradient: Array, slots: list[Array], scratch: Array, lr: float, kept: float) -> None:
        """`kept` is the share of the value that a decoupled decay leaves."""
        correction, step = 1 / sqrt(1 - self.beta2**self.num_steps), lr / (1 - self.beta1**self.num_steps)
        mean, square = slots
        factors = 1 - self.beta1, self.beta2, 1 - self.beta2, correction, self.eps, step, kept
        _adam(gradient, *factors, value, mean, square, scratch=scratch)


class AdamW(Adam):
    """Loshchilov and Hutter 2019, "Decoupled weight decay regularization": value -= lr * decay * value, then Adam."""

    def __init__(
        self,
        parameters: Sequence[tuple[str, ValueAndGradient]],
        lr: float,
        beta1: float = 0.9,
        beta2: float = 0.999,
        eps: float = 1e-8,
        weight_decay: float = 0.0,
    ) -> None:
        super().__init__(parameters, lr, beta1, beta2, eps)  # no decay there, so the gradient is unchanged
        self.decoupled_weight_decay = weight_decay

    def _update(self, value: Array, gradient: Array, slots: list[Array], scratch: Array, lr: float) -> None:
        self._step(value, gradient, slots, scratch, lr, 1 - lr * self.decoupled_weight_decay)


@fused(
    Elementwise(
        "adam",
        "T gradient, T rest1, T beta2, T rest2, T correction, T eps, T step, T kept",
        "T value, T mean, T square",
        """
        mean += (gradient - mean) * rest1;
        square = square * beta2 + gradient * gradient * rest2;
        value = value * kept - mean / (sqrt(square) * correction + eps) * step;
        """,
    )
)
def _adam(
    gradient: Array,
    rest1: float,
    beta2: float,
    rest2: float,
    correction: float,
    eps: float,
    step: float,
    kept: float,
    value: Array,
    mean: Array,
    square: Array,
    *,
    scratch: Array,
) -> None:
    """The rests are 1 - beta. They are computed on the host, because in float32 that would lose most digits."""
    if kept != 1:
        value *= kept
    np.subtract(gradient, mean, out=scratch)
    scratch *= rest1
    mean += scratch
    np.multiply(gradient, gradient, out=scratch)
    scratch *= rest2
    square *= beta2
    square += scratch
    np.sqrt(square, out=scratch)
    scratch *= correction
    scratch += eps
    np.divide(mean, scratch, out=scratch)
    scratch *= step
    value -= scratch
