"""Adam, with weight decay as L2 regularisation or decoupled from the gradient."""

from __future__ import annotations

from collections.abc import Sequence
from math import sqrt

import numpy as np

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.optim.optimizer import Array, Optimizer, ValueAndGradient


class Adam(Optimizer):
    """The optimizer Adam, like torch.optim.Adam.

    A step computes `value -= lr * mean / (sqrt(square) + eps)`. Here, `mean` and `square` are running means of the
    gradient and of its square, corrected for their start at 0. See Kingma and Ba 2015, "Adam: a method for stochastic
    optimization".

    Args:
        parameters: pairs of a name and a `Parameter`, as `model.named_parameters()` returns them.
        lr: the learning rate.
        beta1: the share of the old value in the running mean of the gradient.
        beta2: the share of the old value in the running mean of the squared gradient.
        eps: is added to the square root, so that the step never divides by 0.
        weight_decay: this multiple of the weights is added to the gradient (L2 regularisation).

    Example:
        from functools import partial

        model = hpctrain.nn.Sequential([hpctrain.nn.Linear(np, 4, 2)])
        hpctrain.nn.initialize(model, seed=0)
        model, optimizer = hpctrain.distribute(model, hpctrain.optim.Adam(model.named_parameters(), lr=0.001))
        optimizer.zero_grad()
        loss = hpctrain.forward_backward(model, partial(hpctrain.nn.cross_entropy, np), x.numpy(), y.numpy())
        optimizer.step()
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
    """Adam with decoupled weight decay, like torch.optim.AdamW.

    See Loshchilov and Hutter 2019, "Decoupled weight decay regularization".

    Args:
        parameters: pairs of a name and a `Parameter`, as `model.named_parameters()` returns them.
        lr: the learning rate.
        beta1: the share of the old value in the running mean of the gradient.
        beta2: the share of the old value in the running mean of the squared gradient.
        eps: is added to the square root, so that the step never divides by 0.
        weight_decay: each step first multiplies the weights by `1 - lr * weight_decay`. The default is 0, unlike in
            torch.
    """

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
