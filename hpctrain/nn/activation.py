"""Activation functions, applied to each number."""

from __future__ import annotations

from math import inf, pi, sqrt

import numpy as np

from hpctrain.arrays.cache_pieces import in_pieces
from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.nn.module import Array, ArrayModule, Module, Saved


class ReLU(Module):
    """The activation `max(x, 0)`, like torch.nn.ReLU. Its slope at 0 is 0.

    Args:
        xp: the module `numpy` or `cupy`.
    """

    def __init__(self, xp: ArrayModule) -> None:
        super().__init__()
        self._xp = xp

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Any shape."""
        output = _relu(x, xp=self._xp)
        return output, output

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        return _relu_backward(saved, gradient), None


class Tanh(Module):
    """The activation `tanh(x)`, like torch.nn.Tanh.

    Args:
        xp: the module `numpy` or `cupy`.
    """

    def __init__(self, xp: ArrayModule) -> None:
        super().__init__()
        self._xp = xp

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Any shape."""
        output = _tanh(x, xp=self._xp)
        return output, output

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        return _tanh_backward(saved, gradient), None


class Sigmoid(Module):
    """The activation `1 / (1 + exp(-x))`, like torch.nn.Sigmoid. It is finite for all numbers x.

    Args:
        xp: the module `numpy` or `cupy`.
    """

    def __init__(self, xp: ArrayModule) -> None:
        super().__init__()
        self._xp = xp

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Any shape."""
        output = _sigmoid(x, xp=self._xp)
        return output, output

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        return _sigmoid_backward(saved, gradient), None


class GELU(Module):
    """The activation GELU in its tanh approximation, like `torch.nn.GELU(approximate="tanh")`.

    GELU is x times the cumulative distribution function of the normal distribution. See Hendrycks and Gimpel 2016,
    "Gaussian error linear units".

    Args:
        xp: the module `numpy` or `cupy`.
    """

    def __init__(self, xp: ArrayModule) -> None:
        super().__init__()
        self._xp = xp

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Any shape."""
        output, tanh = _gelu(x, xp=self._xp)
        return output, (x, tanh)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        x, tanh = saved
        return _gelu_backward(x, tanh, gradient), None


GELU_SLOPE, GELU_CUBIC = sqrt(2 / pi), 0.044715
_GELU_CONSTANTS = f"const T slope = {GELU_SLOPE!r}, cubic = {GELU_CUBIC!r}"


@fused(Elementwise("relu", "T x", "T y", "y = x < 0 ? T(0) : x"))
def _relu(x: Array, *, xp: ArrayModule) -> Array:
    return x.clip(0.0, inf) if x.dtype.kind == "f" else xp.maximum(x, 0)  # NumPy clips twice as fast


@fused(Elementwise("relu_backward", "T y, T gradient", "T before", "before = gradient * T(y > 0)"))
def _relu_backward(y: Array, gradient: Array) -> Array:
    return gradient * (y > 0)


@fused(Elementwise("tanh", "T x", "T y", "y = tanh(x)"))
def _tanh(x: Array, *, xp: ArrayModule) -> Array:
    return xp.tanh(x)


@fused(Elementwise("tanh_backward", "T y, T gradient", "T before", "before = gradient * (1 - y * y)"))
@in_pieces()
def _tanh_backward(y: Array, gradient: Array) -> Array:
    return gradient * (1 - y * y)


@fused(Elementwise("sigmoid", "T x", "T y", "y = 1 / (1 + exp(-x))"))
@in_pieces()
def _sigmoid(x: Array, *, xp: ArrayModule) -> Array:
    with np.errstate(over="ignore", under="ignore"):  # 1 / inf is the right result
        return 1 / (xp.exp(x * -1.0) + 1)


@fused(Elementwise("sigmoid_backward", "T y, T gradient", "T before", "before = gradient * (y * (1 - y))"))
@in_pieces()
def _sigmoid_backward(y: Array, gradient: Array) -> Array:
    return gradient * (y * (1 - y))


@fused(
    Elementwise(
        "gelu",
        "T x",
        "T y, T t",
        f"{_GELU_CONSTANTS}; t = tanh((x * x * cubic + 1) * x * slope); y = (t + 1) * x / 2",
    )
)
@in_pieces()
def _gelu(x: Array, *, xp: ArrayModule) -> tuple[Array, Array]:
    tanh = xp.tanh((x * x * GELU_CUBIC + 1) * x * GELU_SLOPE)
    return (tanh + 1) * x * 0.5, tanh


@fused(
    Elementwise(
        "gelu_backward",
        "T x, T t, T gradient",
        "T before",
        f"{_GELU_CONSTANTS}; before = gradient * (((1 - t * t) * ((x * x * 3 * cubic + 1) * slope) * x + t + 1) / 2)",
    )
)
@in_pieces()
def _gelu_backward(x: Array, tanh: Array, gradient: Array) -> Array:
    slope = (x * x * (3 * GELU_CUBIC) + 1) * GELU_SLOPE
    return gradient * (((1 - tanh * tanh) * slope * x + tanh + 1) * 0.5)
