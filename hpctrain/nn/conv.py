"""The two-dimensional convolution, as a matrix product in each direction.

Every window of the image becomes a column ("im2col": Chellapilla et al. 2006, "High performance convolutional neural
networks for document processing"), and a matrix with one kernel per row is multiplied with all columns at once.
For large images, the host does that in bands, and the backward pass makes the columns again.

In memory samples are the last axis, whatever the shape says: channels, height, width, samples (the order of
Krizhevsky's cuda-convnet). A row of windows is then one long contiguous run of numbers, also for the small images deep
in a network, so columns are copied several times faster than in torch's order. Outputs are transposed views of such
arrays; element-wise layers and pooling keep the order, on CuPy by their fused kernels, and flattening needs no copy.
"""

from __future__ import annotations

from itertools import product

from hpctrain.arrays.fused import fused
from hpctrain.arrays.library import namespace_of
from hpctrain.arrays.long_sums import sum_over
from hpctrain.errors import ModelError
from hpctrain.nn.module import Array, ArrayModule, Module, Parameter, Saved
from hpctrain.nn.patches import Canvas, bands, num_windows, patches


class Conv2d(Module):
    """A convolution of images with square kernels, like torch.nn.Conv2d.

    It turns the shape (n, in_channels, height, width) into (n, out_channels, new height, new width). The new height is
    `(height + 2 * padding - kernel_size) // stride + 1`, and the new width follows the same rule. The weights are 0
    until you call `nn.initialize`.

    Args:
        xp: the module `numpy` or `cupy`.
        in_channels: the number of channels of the input.
        out_channels: the number of channels of the output.
        kernel_size: the height and width of a kernel.
        stride: the distance between two windows, along both axes.
        padding: the number of zeros that are added on each side of the image, less than `kernel_size`. A tuple gives
            two numbers: for above and below, and for left and right.
        dtype: the dtype of the weights and of the images.
        bias: whether a learned number is added to each channel of the output.

    Example:
        layer = hpctrain.nn.Conv2d(np, 3, 16, kernel_size=3, padding=1)
        hpctrain.nn.initialize(layer, seed=0)
        assert layer.forward(np.ones((5, 3, 8, 8), "float32")).shape == (5, 16, 8, 8)
    """

    def __init__(
        self,
        xp: ArrayModule,
        in_channels: int,
        out_channels: int,
        kernel_size: int,
        stride: int = 1,
        padding: int | tuple[int, int] = 0,
        dtype: str = "float32",
        *,
        bias: bool = True,
    ) -> None:
        super().__init__()
        paddings = padding if isinstance(padding, tuple) else (padding, padding)
        if not 0 <= min(paddings) <= max(paddings) < kernel_size:
            raise ModelError(
                f"the padding of a convolution is {padding}, but must be smaller than its kernel, {kernel_size}"
            )
        self._xp = xp
        self._kernel_size, self._stride, self._paddings = kernel_size, stride, paddings
        self.weight = Parameter.zeros(xp, (out_channels, in_channels, kernel_size, kernel_size), dtype)
        self.bias = Parameter.zeros(xp, (out_channels,), dtype) if bias else None

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, in_channels, H, W) to (n, out_channels, H', W'); H' = (H + 2 padding - kernel_size) // stride + 1.

        Raises ModelError if the channels differ or the image is smaller than a kernel.
        """
        samples, _, *image = self._checked_shape(x)
        height, width = (side + 2 * padding for side, padding in zip(image, self._paddings, strict=True))
        padded = Canvas(height, width, *self._paddings, step=1)
        size, stride, kernels = self._kernel_size, self._stride, self.weight.value.reshape(len(self.weight.value), -1)
        images = x.transpose(1, 2, 3, 0)
        output, windows = _convolve(self._xp, kernels, images, padded, size, stride)
        if self.bias is not None:
            output += self.bias.value[:, None]
        rows, columns = num_windows(height, size, stride), num_windows(width, size, stride)
        source = images if windows is None else None
        return output.reshape(len(kernels), rows, columns, samples).transpose(3, 0, 1, 2), (windows, source, padded)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        samples, out_channels, rows, columns = gradient.shape
        flat = gradient.transpose(1, 2, 3, 0).reshape(out_channels, rows * columns * samples)
        kept = flat, saved
        if not self.needs_input_gradient:
            return None, kept
        images, padded = flat.reshape(out_channels, rows, columns, samples), saved[2]
        transpose = _by_convolution if self._stride == 1 else _strided_transpose
        return transpose(images, self.weight.value, padded, self._stride, xp=self._xp).transpose(3, 0, 1, 2), kept

    def _backward_weight(self, kept: Saved) -> None:
        flat, (windows, images, padded) = kept
        if windows is None:
            in_bands = patches(images, padded, self._kernel_size, self._stride, xp=self._xp)
        else:
            in_bands = [(slice(None), windows)]
        for part, band in in_bands:
            self.weight.gradient += (flat[:, part] @ band.T).reshape(self.weight.gradient.shape)
        if self.bias is not None:
            self.bias.gradient += sum_over(flat, (1,))

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """The weight (out_channels, in_channels, kernel_size, kernel_size) and the bias (out_channels,), if any."""
        return [("weight", self.weight), *([("bias", self.bias)] if self.bias is not None else [])]

    def _checked_shape(self, x: Array) -> tuple[int, int, int, int]:
        channels = self.weight.value.shape[1]
        least = [self._kernel_size - 2 * padding for padding in self._paddings]
        if x.ndim != 4 or x.shape[1] != channels or x.shape[2] < least[0] or x.shape[3] < least[1]:
            raise ModelError(
                f"a convolution got an array of shape {x.shape}, but needs (samples, {channels}, height, width) "
                f"with a height and width of at least {max(least)}"
            )
        samples, channels, height, width = x.shape
        return samples, channels, height, width


def _convolve(
    xp: ArrayModule, kernels: Array, images: Array, canvas: Canvas, size: int, stride: int
) -> tuple[Array, Array | None]:
    """The product of the kernels with the `patches`, and the patches too if they are a single band."""
    length = num_windows(canvas.height, size, stride) * num_windows(canvas.width, size, stride) * images.shape[3]
    output = None
    for part, band in patches(images, canvas, size, stride, xp=xp):
        if band.shape[1] == length:
            return kernels @ band, band
        if output is None:
            output = xp.empty((len(kernels), length), xp.result_type(kernels.dtype, band.dtype))
        xp.matmul(kernels, band, out=output[:, part])
    return output, None


def _by_convolution(gradient: Array, weight: Array, padded: Canvas, stride: int, *, xp: ArrayModule) -> Array:
    """The gradient of the input, which lay on the canvas `padded`. Samples are the last axis of both gradients.

    It is also a convolution: the gradient of the output, with zeros between its elements according to `stride`, is
    convolved with the kernels rotated by 180 degrees.
    """
    out_channels, in_channels, size, _ = weight.shape
    height, width = padded.height - 2 * padded.top, padded.width - 2 * padded.left
    spread = Canvas(height + size - 1, width + size - 1, size - 1 - padded.top, size - 1 - padded.left, stride)
    kernels = weight[:, :, ::-1, ::-1].transpose(1, 0, 2, 3).reshape(in_channels, out_channels * size**2)
    return _convolve(xp, kernels, gradient, spread, size, 1)[0].reshape(in_channels, height, width, gradient.shape[3])


@fused(lambda gradient, *others: _by_convolution(gradient, *others, xp=namespace_of(gradient)))
def _strided_transpose(gradient: Array, weight: Array, padded: Canvas, stride: int, *, xp: ArrayModule) -> Array:
    """The same by adding the gradient of each window to its place ("col2im"), which multiplies no zeros."""
    out_channels, in_channels, size, _ = weight.shape
    _, rows, columns, samples = gradient.shape
    kernels = weight.reshape(out_channels, in_channels * size**2).T
    total = xp.zeros((in_channels, padded.height, padded.width, samples), xp.result_type(weight.dtype, gradient.dtype))
    for band in bands(rows, len(kernels) * columns * samples * gradient.dtype.itemsize):
        num_rows = band.stop - band.start
        windows = kernels @ gradient[:, band].reshape(out_channels, num_rows * columns * samples)
        windows = windows.reshape(in_channels, size, size, num_rows, columns, samples)
        for down, across in product(range(size), repeat=2):
            own_rows = slice(band.start * stride + down, (band.stop - 1) * stride + down + 1, stride)
            total[:, own_rows, across : across + (columns - 1) * stride + 1 : stride] += windows[:, down, across]
    return total[:, padded.top : padded.height - padded.top, padded.left : padded.width - padded.left]
