"""Parallel layers: a branch beside a skip connection, or several layers with the same input."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate

from hpctrain.arrays.fused import add
from hpctrain.errors import ModelError
from hpctrain.nn.module import Array, ArrayModule, Module, Saved
from hpctrain.nn.sequential import Sequential


class Residual(Sequential):
    """A block that adds its input to the output of its layers: `x + layers(x)`.

    See He et al. 2016, "Deep residual learning for image recognition".

    Args:
        layers: a list or a dict of layers, as for `Sequential`. Together, they must keep the shape of the input.

    Example:
        from hpctrain import nn

        block = nn.Residual([nn.Linear(np, 4, 16), nn.GELU(np), nn.Linear(np, 16, 4)])
        nn.initialize(block, seed=0)
        assert block.forward(x.numpy()).shape == (len(x), 4)
    """

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Any shape that the branch does not change."""
        inner, saved = super()._forward(x)
        if inner.shape != x.shape:  # the sum would silently broadcast
            raise ModelError(f"the layers of a Residual turn the shape {x.shape} into {inner.shape}, but must keep it")
        return add(x, inner), saved

    def _backward(self, gradient: Array, saved: Saved) -> Array | None:
        inner = super()._backward(gradient, saved)
        return None if inner is None else add(gradient, inner)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        inner, kept = super()._backward_input(gradient, saved)
        return (None if inner is None else add(gradient, inner)), kept


class SideBySide(Sequential):
    """The concatenated features of several layers with the same input."""

    def __init__(self, xp: ArrayModule, layers: Mapping[str, Module]) -> None:
        super().__init__(layers)
        self._xp = xp

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, ...) to (n, ..., features of all)."""
        outputs, saved = zip(*(layer.forward_pass(x) for layer in self.layers), strict=True)
        return self._xp.concatenate(outputs, axis=-1), ([its.shape[-1] for its in outputs], saved)

    def _backward(self, gradient: Array, saved: Saved) -> Array | None:
        passes = zip(self.layers, self._cut(gradient, saved[0]), saved[1], strict=True)
        return self._add([layer.backward_pass(own, its) for layer, own, its in passes])

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        passes = zip(self.layers, self._cut(gradient, saved[0]), saved[1], strict=True)
        found, kept = zip(*(layer.backward_input(own, its) for layer, own, its in passes), strict=True)
        return self._add(found), [*zip(self.layers, kept, strict=True)]

    @staticmethod
    def _cut(gradient: Array, lengths: Sequence[int]) -> Iterator[Array]:
        """The part of each layer."""
        ends = accumulate(lengths)
        return (gradient[..., end - length : end] for length, end in zip(lengths, ends, strict=True))

    def _add(self, gradients: Sequence[Array]) -> Array | None:
        return sum(gradients[1:], gradients[0]) if self.needs_input_gradient else None

    def skip_input_gradient(self) -> None:
        """Applies to all of them."""
        self.needs_input_gradient = False
        for layer in self.layers:
            layer.skip_input_gradient()


class Beside(Sequential):
    """The channels of x, then those of branch(x), as in the U-Net. Layers are those of the branch."""

    def __init__(self, xp: ArrayModule, branch: Mapping[str, Module]) -> None:
        super().__init__(branch)
        self._xp = xp

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, channels, H, W) to the same images with more channels."""
        inner, saved = super()._forward(x)
        samples, channels, height, width = x.shape
        shape = channels + inner.shape[1], height, width, samples  # in the memory order of convolutions
        both = self._xp.zeros(shape, x.dtype).transpose(3, 0, 1, 2)
        both[:, :channels], both[:, channels:] = x, inner
        return both, (channels, saved)

    def _backward(self, gradient: Array, saved: Saved) -> Array | None:
        channels, its = saved
        inner = super()._backward(gradient[:, channels:], its)
        return None if inner is None else add(gradient[:, :channels], inner)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        channels, its = saved
        inner, kept = super()._backward_input(gradient[:, channels:], its)
        return (None if inner is None else add(gradient[:, :channels], inner)), kept
