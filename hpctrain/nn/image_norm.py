"""Normalisation of images, also if their rows or channels are divided among ranks."""

from __future__ import annotations

from typing import Any

from hpctrain.arrays.fused import Elementwise, fused, multiply
from hpctrain.arrays.long_sums import sum_over
from hpctrain.nn.layer_norm import EPS, LayerNorm, sums_for_weights
from hpctrain.nn.module import Array, ArrayModule, Saved
from hpctrain.nn.tensor_axis import Change, keep

_IMAGE = (1, 2, 3)


class ImageNorm(LayerNorm):
    """Group normalisation with one group (Wu and He 2018): mean 0 and variance 1 over all channels and pixels of an
    image.

    Then each channel has a learned scale and shift. Weights are initially 0: the caller must initialise them.

    Args:
        xp: numpy or cupy.
        channels: of the images, on this rank.
        mean: of whole images, see `image_mean`.
        dtype: of weights and images.
    """

    def __init__(self, xp: ArrayModule, channels: int, mean: Change, dtype: str = "float32") -> None:
        super().__init__(xp, channels, dtype)
        self._mean = mean

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Any shape (n, own channels, own rows, width)."""
        normal, scale = normalised(self._mean, x)
        return _scaled(normal, _of_channels(self.weight.value), _of_channels(self.bias.value)), (normal, scale)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        normal, scale = saved
        sums = sums_for_weights(gradient, normal, (0, 2, 3))
        inner = multiply(gradient, _of_channels(self.weight.value))
        return gradient_before(self._mean, inner, normal, scale), sums


def image_mean(channels: int, height: int, sum_over_ranks: Change = keep) -> Change:
    """A function for the means of whole images, (n, 1, 1, 1), given the part on each rank. All of these ranks call it.

    `channels` and `height` are those of whole images; rows have their full width. Works with arrays of any library.
    """
    return lambda x: sum_over_ranks(sum_over(x, _IMAGE).reshape(-1, 1, 1, 1)) / (channels * height * x.shape[3])


def normalised(mean: Change, x: Any, eps: float = EPS) -> tuple[Any, Any]:
    """Images of any library with mean 0 and variance 1, and the factor that was applied, (n, 1, 1, 1)."""
    centred, square = _centred(x, mean(x))
    scale = (mean(square) + eps) ** -0.5
    del square  # images are large
    return _times(centred, scale), scale


def gradient_before(mean: Change, gradient: Any, normal: Any, scale: Any) -> Any:
    """The transpose of `normalised`, which gave these."""
    # The output does not depend on mean and scale of the input, so these components are removed from the gradient.
    stretch = mean(multiply(gradient, normal))
    return _without_components(gradient, mean(gradient), normal, stretch, scale)


@fused(Elementwise("centre", "T x, T mean", "T centred, T square", "centred = x - mean; square = centred * centred"))
def _centred(x: Any, mean: Any) -> tuple[Any, Any]:
    centred = x - mean
    return centred, centred * centred


@fused(multiply)
def _times(x: Any, scale: Any) -> Any:
    """It may overwrite `x`."""
    x *= scale
    return x


@fused(Elementwise("scale_and_shift", "T normal, T weight, T bias", "T y", "y = normal * weight + bias"))
def _scaled(normal: Array, weight: Array, bias: Array) -> Array:
    return normal * weight + bias


@fused(
    Elementwise(
        "image_norm_backward",
        "T gradient, T shift, T normal, T stretch, T scale",
        "T before",
        "before = (gradient - shift - normal * stretch) * scale",
    )
)
def _without_components(gradient: Any, shift: Any, normal: Any, stretch: Any, scale: Any) -> Any:
    before = gradient - shift
    before -= normal * stretch
    before *= scale
    return before


def _of_channels(values: Array) -> Array:
    return values[:, None, None]
