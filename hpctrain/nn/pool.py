"""Pooling: reduces each cell of a grid over the image to one number; and the reverse, upsampling."""

from __future__ import annotations

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.arrays.library import namespace_of
from hpctrain.errors import ModelError
from hpctrain.nn.module import Array, ArrayModule, Module, Saved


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
        first, *others = _cells(x, self._kernel_size)
        output = first.copy(order="K")
        for cell in others:
            output += cell
        output *= 1 / self._kernel_size**2
        return output, x

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        input_gradient = self._xp.zeros_like(saved)
        share = gradient * (1 / self._kernel_size**2)
        for cell in _cells(input_gradient, self._kernel_size):
            cell[...] = share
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
        samples, channels, height, width = x.shape
        size = self._factor
        # in the memory order of convolutions
        cells = self._xp.zeros((channels, height, size, width, size, samples), x.dtype)
        cells[...] = x.transpose(1, 2, 3, 0)[:, :, None, :, None]
        return cells.reshape(channels, height * size, width * size, samples).transpose(3, 0, 1, 2), None

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        first, *others = _cells(gradient, self._factor)
        return sum(others, first), None


def _cells(images: Array, size: int) -> list[Array]:
    """Views of (n, channels, H, W): the first elements of all cells, the second ones, and so on, row by row."""
    height, width = (side // size * size for side in images.shape[2:])
    if not height or not width:
        raise ModelError(f"a pool of {size} by {size} got images of {images.shape[2]} by {images.shape[3]}")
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
    first, *others = _cells(x, size)
    output = first.copy(order="K")
    for cell in others:
        xp.maximum(output, cell, out=output)
    return output


@fused(lambda x, output, gradient, size: _on_images(_MAX_POOL_BACKWARD, [x, output, gradient], x.shape, size))
def _max_pool_backward(x: Array, output: Array, gradient: Array, size: int, *, xp: ArrayModule) -> Array:
    input_gradient = xp.zeros_like(x)
    left = gradient  # gradient not yet assigned to an earlier element of the cell
    for values, taken in zip(_cells(x, size), _cells(input_gradient, size), strict=True):
        xp.multiply(left, values == output, out=taken)
        left = left - taken
    return input_gradient
