"""The windows of images as the columns of a matrix, for `conv.py`. Images are (channels, height, width, samples)."""

from __future__ import annotations

from typing import NamedTuple

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.arrays.library import namespace_of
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
    "raw T image, int32 top, int32 left",
    "T y",
    """
    const decltype(PLACES) place = _ind.get()[0], tap = place / COLUMNS / ROWS;  // of 32 bits if they suffice
    const int down = place / COLUMNS % ROWS * STRIDE + tap / SIZE % SIZE - top;
    const int across = place % COLUMNS * STRIDE + tap % SIZE - left;
    const int row = down / STEP, column = across / STEP;
    const ptrdiff_t at[] = {tap / (SIZE * SIZE), row, column, _ind.get()[1]};
    const bool is_pixel = down >= 0 && across >= 0 && down % STEP == 0 && across % STEP == 0;
    y = is_pixel && row < image.shape()[1] && column < image.shape()[2] ? image[at] : T(0);
    """,
)


def _kernel(image: Array, canvas: Canvas, size: int, stride: int) -> Array:
    rows, columns = num_windows(canvas.height, size, stride), num_windows(canvas.width, size, stride)
    taps, samples = len(image) * size**2, image.shape[3]
    output = namespace_of(image).empty((taps * rows * columns, samples), image.dtype)
    kernel = _PATCHES.kernel(PLACES=len(output), ROWS=rows, COLUMNS=columns, SIZE=size, STRIDE=stride, STEP=canvas.step)
    return kernel(image, canvas.top, canvas.left, output).reshape(taps, rows * columns * samples)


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
