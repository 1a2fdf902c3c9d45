"""The windows of images as the columns of a matrix, for `conv.py`. Images are (channels, height, width, samples)."""

from __future__ import annotations

from typing import NamedTuple

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.nn.module import Array, ArrayModule


class Canvas(NamedTuple):
    """Zeros of this height and width, on which the pixels of an image lie `step` apart, from `top` and `left` on."""

    height: int
    width: int
    top: int
    left: int
    step: int


def num_windows(side: int, size: int, stride: int) -> int:
    """Along one side of an image."""
    return (side - size) // stride + 1


_PATCHES = Elementwise(
    "patches",
    "raw T image, int64 rows, int64 columns, int64 top, int64 left, int64 step, int64 size, int64 stride",
    "T y",
    """
    const ptrdiff_t samples = image.shape()[3], window = i / samples, tap = window / (rows * columns);
    const ptrdiff_t down = window / columns % rows * stride + tap / size % size - top;
    const ptrdiff_t across = window % columns * stride + tap % size - left;
    const ptrdiff_t channel = tap / (size * size), row = down / step, column = across / step;
    const ptrdiff_t at[] = {channel, row, column, i % samples};
    const bool is_pixel = down >= 0 && across >= 0 && down % step == 0 && across % step == 0;
    y = is_pixel && row < image.shape()[1] && column < image.shape()[2] ? image[at] : T(0);
    """,
)


def _kernel(image: Array, canvas: Canvas, size: int, stride: int) -> Array:
    rows, columns = num_windows(canvas.height, size, stride), num_windows(canvas.width, size, stride)
    shape = len(image) * size**2, rows * columns * image.shape[3]
    place = canvas.top, canvas.left, canvas.step
    return _PATCHES.kernel(image, rows, columns, *place, size, stride, size=shape[0] * shape[1]).reshape(shape)


@fused(_kernel)
def patches(image: Array, canvas: Canvas, size: int, stride: int, *, xp: ArrayModule) -> Array:
    """All windows of the canvas with the image on it, as (channels * size**2, windows * samples)."""
    channels, image_height, image_width, samples = image.shape
    height, width, top, left, step = canvas
    padded = xp.zeros((channels, height, width, samples), image.dtype)
    padded[:, top : top + step * image_height : step, left : left + step * image_width : step] = image
    rows, columns = num_windows(height, size, stride), num_windows(width, size, stride)
    plane, row, pixel, sample = padded.strides
    windows = xp.lib.stride_tricks.as_strided(
        padded,
        (channels, size, size, rows, columns, samples),
        (plane, row, pixel, row * stride, pixel * stride, sample),
    )
    return windows.reshape(channels * size**2, rows * columns * samples)
