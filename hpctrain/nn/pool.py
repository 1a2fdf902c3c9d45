"""Pooling: reduces each cell of a grid over the image to one number; and the reverse, upsampling."""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from operator import add

from hpctrain.arrays.cache_pieces import in_pieces, pieces
from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.arrays.library import namespace_of
from hpctrain.errors import ModelError
from hpctrain.nn.module import Array, ArrayModule, Module, Saved
from hpctrain.nn.wrong_shape import wrong_shape


class MaxPool2d(Module):
    """A layer that takes the largest number of each square cell of an image, like torch.nn.MaxPool2d.

    It turns the shape (n, channels, height, width) into (n, channels, height // kernel_size, width // kernel_size).
    Rows and columns that do not fill a cell are dropped. The gradient goes to the largest number of a cell. If several
    numbers are equal, it goes to the first, as in torch.

    Args:
        xp: the module `numpy` or `cupy`.
        kernel_size: the height and width of a cell. Cells do not overlap.
    """

    def __init__(self, xp: ArrayModule, kernel_size: int) -> None:
        super().__init__()
        self._xp, self._kernel_size = xp, kernel_size

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, channels, H, W) to (n, channels, H // kernel_size, W // kernel_size). Raises ModelError if empty."""
        _check_images(self, x, self._kernel_size)
        output = _max_pool(x, self._kernel_size, xp=self._xp)
        return output, (x, output)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        x, output = saved
        return _max_pool_backward(x, output, gradient, self._kernel_size, xp=self._xp), None


class AvgPool2d(Module):
    """A layer that takes the mean of each square cell of an image, like torch.nn.AvgPool2d.

    It turns the shape (n, channels, height, width) into (n, channels, height // kernel_size, width // kernel_size).
    Rows and columns that do not fill a cell are dropped.

    Args:
        xp: the module `numpy` or `cupy`.
        kernel_size: the height and width of a cell. Cells do not overlap.
    """

    def __init__(self, xp: ArrayModule, kernel_size: int) -> None:
        super().__init__()
        self._xp, self._kernel_size = xp, kernel_size

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, channels, H, W) to (n, channels, H // kernel_size, W // kernel_size). Raises ModelError if empty."""
        _check_images(self, x, self._kernel_size)
        output = _reduce_cells(x, self._kernel_size, add) * (1 / self._kernel_size**2)
        return output, x

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        size = self._kernel_size
        input_gradient = _new_images(saved, size, self._xp)
        for index in pieces(input_gradient, _IMAGES):
            _fill_cells(input_gradient[index], gradient[index] * (1 / size**2), size)
        return input_gradient, None


class Upsample2d(Module):
    """A layer that enlarges an image by repeating each pixel (nearest-neighbour upsampling).

    It turns the shape (n, channels, height, width) into (n, channels, height * factor, width * factor).

    Args:
        xp: the module `numpy` or `cupy`.
        factor: how many times a pixel is repeated along each of the two axes.
    """

    def __init__(self, xp: ArrayModule, factor: int) -> None:
        super().__init__()
        self._xp, self._factor = xp, factor

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, channels, H, W) to (n, channels, H * factor, W * factor)."""
        if x.ndim != 4:
            raise wrong_shape(self, x, "samples", "channels", "height", "width")
        samples, channels, height, width = x.shape
        size = self._factor
        # in the memory order of convolutions
        output = self._xp.empty((channels, height * size, width * size, samples), x.dtype).transpose(3, 0, 1, 2)
        for index in pieces(output, _IMAGES):
            _fill_cells(output[index], x[index], size)
        return output, None

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        return _reduce_cells(gradient, self._factor, add), None


_IMAGES = (0, 1)  # the axes along which images are independent


def _check_images(layer: Module, x: Array, least: int) -> None:
    if x.ndim != 4:
        raise wrong_shape(layer, x, "samples", "channels", "height", "width")
    if min(x.shape[2:]) < least:
        raise ModelError(f"a pool of {least} by {least} got images of {x.shape[2]} by {x.shape[3]}")


@in_pieces(_IMAGES)
def _reduce_cells(images: Array, size: int, combine: Callable[[Array, Array], Array]) -> Array:
    """One number for each cell. Rows come first, because they are long runs in memory."""
    height, width = (side // size * size for side in images.shape[2:])
    rows = reduce(combine, [images[:, :, row:height:size] for row in range(size)])
    return reduce(combine, [rows[:, :, :, column:width:size] for column in range(size)])


def _fill_cells(images: Array, values: Array, size: int) -> None:
    """Set all elements of each cell to its value."""
    height, width = (side * size for side in values.shape[2:])
    for column in range(size):
        images[:, :, :height:size, column:width:size] = values
    for row in range(1, size):
        images[:, :, row:height:size] = images[:, :, :height:size]


def _new_images(like: Array, size: int, xp: ArrayModule) -> Array:
    """An array whose cells the caller fills. Rows and columns outside the cells are 0."""
    return xp.zeros_like(like) if like.shape[2] % size or like.shape[3] % size else xp.empty_like(like)


def _cells(images: Array, size: int) -> list[Array]:
    """Views of (n, channels, H, W): the first elements of all cells, the second ones, and so on, row by row."""
    height, width = (side // size * size for side in images.shape[2:])
    return [images[:, :, row:height:size, column:width:size] for row in range(size) for column in range(size)]


# These kernels see images in the memory order of convolutions: channels, height, width, samples.
_PLACE = """
const decltype(PLACES) place = _ind.get()[0];  // of 32 bits if they suffice
const int column = place % WIDTH, row = place / WIDTH % HEIGHT, channel = place / WIDTH / HEIGHT;
const ptrdiff_t sample = _ind.get()[1];
"""
_MAX_POOL = Elementwise(
    "max_pool",
    "raw T x",
    "T y",
    _PLACE
    + """
    y = -CUDART_INF;
    for (int tap = 0; tap < SIDE * SIDE; tap++) {
        const ptrdiff_t at[] = {channel, row * SIDE + tap / SIDE, column * SIDE + tap % SIDE, sample};
        if (x[at] > y || isnan(x[at])) y = x[at];
    }
    """,
)
_MAX_POOL_BACKWARD = Elementwise(
    "max_pool_backward",
    "raw T x, raw T y, raw T gradient",
    "T taken",
    _PLACE
    + """
    const ptrdiff_t cell[] = {channel, row / SIDE, column / SIDE, sample};
    taken = 0;
    if (cell[1] < y.shape()[1] && cell[2] < y.shape()[2]) {
        T left = gradient[cell];
        for (int tap = 0; tap <= row % SIDE * SIDE + column % SIDE; tap++) {
            const ptrdiff_t at[] = {channel, cell[1] * SIDE + tap / SIDE, cell[2] * SIDE + tap % SIDE, sample};
            taken = left * T(x[at] == y[cell]);
            left -= taken;
        }
    }
    """,
)


def _on_images(kernel: Elementwise, inputs: list[Array], shape: tuple[int, ...], size: int) -> Array:
    """The output of a kernel, which has `shape`."""
    samples, channels, height, width = shape
    images = [image.transpose(1, 2, 3, 0) for image in inputs]
    output = namespace_of(images[0]).empty((channels * height * width, samples), images[0].dtype)
    kernel.kernel(PLACES=len(output), HEIGHT=height, WIDTH=width, SIDE=size)(*images, output)
    return output.reshape(channels, height, width, samples).transpose(3, 0, 1, 2)


@fused(lambda x, size: _on_images(_MAX_POOL, [x], _cells(x, size)[0].shape, size))
def _max_pool(x: Array, size: int, *, xp: ArrayModule) -> Array:
    return _reduce_cells(x, size, xp.maximum)


@fused(lambda x, output, gradient, size: _on_images(_MAX_POOL_BACKWARD, [x, output, gradient], x.shape, size))
def _max_pool_backward(x: Array, output: Array, gradient: Array, size: int, *, xp: ArrayModule) -> Array:
    input_gradient = _new_images(x, size, xp)
    for index in pieces(x, _IMAGES):
        largest, left = output[index], gradient[index]  # the gradient that no earlier element of the cell has taken
        for values, into in zip(_cells(x[index], size), _cells(input_gradient[index], size), strict=True):
            taken = (values == largest).astype(left.dtype)
            taken *= left
            left = left - taken
            into[...] = taken
    return input_gradient
