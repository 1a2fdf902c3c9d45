"""Layer normalisation."""

from __future__ import annotations

from hpctrain.arrays.cache_pieces import pieces
from hpctrain.arrays.fused import Elementwise, Reduction, fused
from hpctrain.arrays.long_sums import FOR_TERMS, sums_in_stages
from hpctrain.nn.module import Array, ArrayModule, Module, Parameter, Saved
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.wrong_shape import wrong_shape

EPS = 1e-5
"""Added to the variance, as in torch."""


class LayerNorm(Module):
    """A layer that normalises each vector on the last axis, like torch.nn.LayerNorm.

    Each vector gets the mean 0 and the variance 1, and then a learned scale and shift. See Ba, Kiros and Hinton 2016,
    "Layer normalization". The weights are 0 until you call `nn.initialize`.

    Args:
        xp: the module `numpy` or `cupy`.
        width: the length of the last axis.
        dtype: the dtype of the weights and of the input.
    """

    def __init__(self, xp: ArrayModule, width: int, dtype: str = "float32") -> None:
        super().__init__()
        self._xp = xp
        self.weight = Parameter.zeros(xp, (width,), dtype)
        self.bias = Parameter.zeros(xp, (width,), dtype)

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """Any shape (..., width)."""
        if x.shape[-1:] != self.weight.value.shape:
            raise wrong_shape(self, x, "...", len(self.weight.value))
        output, normal, scale = _layer_norm(x, self.weight.value, self.bias.value, xp=self._xp)
        return output, (normal, scale)

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array, Saved]:
        normal, scale = saved
        input_gradient, *sums = _layer_norm_backward(gradient, self.weight.value, normal, scale, xp=self._xp)
        return input_gradient, sums  # far smaller than the arrays that they come from

    def _backward_weight(self, kept: Saved) -> None:
        of_weight, of_bias = kept
        _accumulate(of_weight, of_bias, self.weight.gradient, self.bias.gradient)

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """The weight and the bias, both (width,)."""
        return [("weight", self.weight), ("bias", self.bias)]


class SequenceNorm(LayerNorm):
    """`LayerNorm` for some positions of sequences; the other ranks of the tensor axis have the others."""

    def __init__(self, xp: ArrayModule, axis: TensorAxis, width: int, dtype: str = "float32") -> None:
        super().__init__(xp, width, dtype)
        self._of_weight = axis.of_weight

    def _backward_weight(self, kept: Saved) -> None:
        of_weight, of_bias = self._of_weight.backward(self._xp.stack(kept))
        super()._backward_weight((of_weight, of_bias))


_SCALE = Reduction(
    "norm_scale", "T x, T mean, T n", "T scale", "(x - mean) * (x - mean)", f"scale = 1 / sqrt(a / n + T({EPS}))"
)
_NORMALISE = Elementwise(
    "normalise",
    "T x, T mean, T scale, T weight, T bias",
    "T y, T normal",
    "normal = (x - mean) * scale; y = normal * weight + bias",
)


def _layer_norm_kernels(x: Array, weight: Array, bias: Array) -> tuple[Array, Array, Array]:
    mean = x.mean(axis=-1, keepdims=True)
    scale = _SCALE(x, mean, float(x.shape[-1]))
    output, normal = _NORMALISE(x, mean, scale, weight, bias)
    return output, normal, scale


@fused(_layer_norm_kernels)
def _layer_norm(x: Array, weight: Array, bias: Array, *, xp: ArrayModule) -> tuple[Array, Array, Array]:
    """The output, the vectors with mean 0 and variance 1, and the factor that gave these."""
    width = x.shape[-1]
    rows, ones = x.reshape(-1, width), xp.ones(width, weight.dtype)
    dtype = xp.result_type(x.dtype, weight.dtype)
    output, normal, scale = xp.empty(rows.shape, dtype), xp.empty(rows.shape, dtype), xp.empty((len(rows), 1), dtype)
    # Sums are matrix products, which are several times faster than NumPy's sums.
    for index in pieces(rows, (0,)):
        centred = xp.subtract(rows[index], (rows[index] @ ones)[:, None] / width, out=normal[index])
        squares = (centred[:, None] @ centred[:, :, None])[:, 0]
        centred *= xp.divide(1.0, xp.sqrt(squares / width + EPS), out=scale[index])
        scaled = xp.multiply(centred, weight, out=output[index])
        scaled += bias
    return output.reshape(x.shape), normal.reshape(x.shape), scale.reshape(*x.shape[:-1], 1)


_SUMS = Elementwise(
    "norm_sums",
    "raw T x, raw T normal",
    "T of_weight, T of_bias",
    f"T a = 0, b = 0; {FOR_TERMS} {{ a += x[at] * normal[at]; b += x[at]; }} of_weight = a; of_bias = b",
)


@fused(lambda gradient, normal, axes: tuple(sums_in_stages(_SUMS, [gradient, normal], axes)))
def sums_for_weights(gradient: Array, normal: Array, axes: tuple[int, ...]) -> tuple[Array, Array]:
    """The gradients of the learned scale and shift."""
    return (gradient * normal).sum(axis=axes), gradient.sum(axis=axes)


@fused(
    Elementwise("norm_accumulate", "T of_weight, T of_bias", "T weight, T bias", "weight += of_weight; bias += of_bias")
)
def _accumulate(of_weight: Array, of_bias: Array, weight: Array, bias: Array) -> None:
    weight += of_weight
    bias += of_bias


_COMPONENTS = Reduction(
    "norm_components",
    "T gradient, T weight, T normal, T n",
    "T shift, T stretch",
    "Pair(gradient * weight, gradient * weight * normal)",
    "shift = a.first / n, stretch = a.second / n",
)
_BEFORE = Elementwise(
    "norm_backward",
    "T gradient, T weight, T normal, T scale, T shift, T stretch",
    "T before",
    "before = (gradient * weight - shift - normal * stretch) * scale",
)


def _backward_kernels(gradient: Array, weight: Array, normal: Array, scale: Array) -> tuple[Array, Array, Array]:
    sums = sums_for_weights(gradient, normal, tuple(range(gradient.ndim - 1)))
    components = _COMPONENTS(gradient, weight, normal, float(gradient.shape[-1]))
    return _BEFORE(gradient, weight, normal, scale, *components), *sums


@fused(_backward_kernels)
def _layer_norm_backward(
    gradient: Array, weight: Array, normal: Array, scale: Array, *, xp: ArrayModule
) -> tuple[Array, Array, Array]:
    """The gradients of the input, of the weight and of the bias."""
    width = len(weight)
    rows, normal, scale = gradient.reshape(-1, width), normal.reshape(-1, width), scale.reshape(-1, 1)
    before = xp.empty(rows.shape, xp.result_type(rows.dtype, normal.dtype))
    of_weight, of_bias, shares = xp.zeros(width, before.dtype), xp.zeros(width, before.dtype), weight / width
    for index in pieces(rows, (0,)):
        piece = rows[index]
        products, ones = piece * normal[index], xp.ones(len(piece), piece.dtype)
        of_weight += ones @ products
        of_bias += ones @ piece
        # The output does not depend on mean and scale of the input, so these components are removed from the gradient.
        inner = xp.multiply(piece, weight, out=before[index])
        inner -= (piece @ shares)[:, None]
        inner -= xp.multiply(normal[index], (products @ shares)[:, None], out=products)
        inner *= scale[index]
    return before.reshape(gradient.shape), of_weight, of_bias
