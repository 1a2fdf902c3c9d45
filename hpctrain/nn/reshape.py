"""Layers that only change the shape of a sample."""

from __future__ import annotations

from math import prod

from hpctrain.nn.module import Array, ArrayModule, Module, Saved
from hpctrain.nn.wrong_shape import wrong_shape


class Reshape(Module):
    """A layer that gives each sample another shape: it turns the shape (n, ...) into `(n, *sample_shape)`.

    Args:
        sample_shape: the new shape of one sample, as in `Reshape(1, 8, 8)`. The number of elements must stay the same.
    """

    def __init__(self, *sample_shape: int) -> None:
        super().__init__()
        self._sample_shape = sample_shape

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, ...) to (n, *sample_shape)."""
        size, given = prod(x.shape[1:]), abs(prod(self._sample_shape))
        if x.ndim and -1 in self._sample_shape and given and not size % given:  # NumPy cannot infer it without samples
            return x.reshape(len(x), *(size // given if side == -1 else side for side in self._sample_shape)), x.shape
        if not x.ndim or size != given:
            raise wrong_shape(self, x, "samples", f"axes with the elements of {self._sample_shape}")
        return x.reshape(len(x), *self._sample_shape), x.shape

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        return gradient.reshape(saved), None


class ImageToSequence(Module):
    """Converts an image to the sequence of its rows, from top to bottom."""

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, channels, height, width) to (n, height, channels * width)."""
        samples, channels, height, width = x.shape
        return x.transpose(0, 2, 1, 3).reshape(samples, height, channels * width), x.shape

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        samples, channels, height, width = saved
        return gradient.reshape(samples, height, channels, width).transpose(0, 2, 1, 3), None


class LastPosition(Module):
    """A layer that keeps the last position of each sequence: it turns the shape (n, positions, width) into (n, width).

    Args:
        xp: the module `numpy` or `cupy`.
    """

    def __init__(self, xp: ArrayModule) -> None:
        super().__init__()
        self._xp = xp

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, positions, width) to (n, width)."""
        if x.ndim < 2 or not x.shape[1]:
            raise wrong_shape(self, x, "samples", "at least 1 position", "...")
        return x[:, -1], x

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        input_gradient = self._xp.zeros_like(saved)
        input_gradient[:, -1] = gradient
        return input_gradient, None


class Flatten(Module):
    """A layer that flattens each sample to one row: it turns the shape (n, ...) into (n, size)."""

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, ...) to (n, size)."""
        return x.reshape(len(x), prod(x.shape[1:])), x.shape

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        return gradient.reshape(saved), None
