"""The windows of images as the columns of a matrix, for `conv.py`. Images are (channels, height, width, samples).

The matrix has each pixel once for each element of a kernel. So the host makes a large one in bands of rows of windows.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.arrays.library import namespace_of
from hpctrain.nn.module import Array, ArrayModule

_BAND_BYTES = 2**22
_WHOLE_BYTES = 2**24  # up to this size, the matrix is one band, which the backward pass need not make again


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


def _kernel(image: Array, canvas: Canvas, size: int, stride: int) -> list[tuple[slice, Array]]:
    rows, columns = num_windows(canvas.height, size, stride), num_windows(canvas.width, size, stride)
    taps, samples = len(image) * size**2, image.shape[3]
    output = namespace_of(image).empty((taps * rows * columns, samples), image.dtype)
    kernel = _PATCHES.kernel(PLACES=len(output), ROWS=rows, COLUMNS=columns, SIZE=size, STRIDE=stride, STEP=canvas.step)
    return [(slice(None), kernel(image, canvas.top, canvas.left, output).reshape(taps, rows * columns * samples))]


@fused(_kernel)
def patches(image: Array, canvas: Canvas, size: int, stride: int, *, xp: ArrayModule) -> Iterable[tuple[slice, Array]]:
    """All windows of the canvas with the image on it, as a matrix (channels * size**2, windows * samples).

    Yields its bands, each with the slice of its columns.
    """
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
    taps, row_length = channels * size**2, columns * samples
    for band in bands(rows, taps * row_length * image.dtype.itemsize):
        part = slice(band.start * row_length, band.stop * row_length)
        yield part, windows[:, :, :, band].reshape(taps, part.stop - part.start)


def bands(rows: int, row_bytes: int) -> list[slice]:
    """Divides the rows of windows."""
    step = rows if rows * row_bytes <= _WHOLE_BYTES else max(_BAND_BYTES // row_bytes, 1)
    return [slice(start, min(start + step, rows)) for start in range(0, rows, step)]
