"""`hpctrain.model_parallel.domain.nn_layers` and `domain_attention`, in torch. Imported only if torch is used."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch.nn.functional import pad

from hpctrain.model_parallel.domain.nn_attention import OwnHeads
from hpctrain.model_parallel.domain.torch_slabs import with_borders
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.image_norm import gradient_before, normalised
from hpctrain.nn.layer_norm import EPS
from hpctrain.nn.tensor_axis import Change, Operator
from hpctrain.nn.torch_operator import apply_operator, apply_transposed
from hpctrain.nn.torch_transformer import CausalAttention
from hpctrain.torch_support.torch_autograd import is_ordinary_backward, is_transformed
from hpctrain.torch_support.torch_lost_hooks import safe_to_save
from hpctrain.torch_support.torch_part import unmarked


class DomainConv2d(torch.nn.Conv2d):
    """A convolution of which each rank of the domain axis computes some rows."""

    def __init__(
        self, axis: DomainAxis, in_channels: int, out_channels: int, kernel_size: int, dtype: torch.dtype
    ) -> None:
        super().__init__(in_channels, out_channels, kernel_size, padding=kernel_size // 2, dtype=dtype)
        self._axis = axis

    def _conv_forward(self, input: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None) -> torch.Tensor:
        """From (n, in_channels, own rows, width) to (n, out_channels, own rows, width); torch's `forward` calls it."""
        return row_convolution(input, weight, bias, self._axis)


_CONVOLUTIONS = {3: torch.conv1d, 4: torch.conv2d, 5: torch.conv3d}
"""By number of axes of the inputs."""


def row_convolution(x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None, axis: DomainAxis) -> torch.Tensor:
    """From (n, in_channels, own rows, ...) to (n, out_channels, own rows, ...), with kernels of the same odd size on
    each side.

    For 1 to 3 dims. All ranks of the axis, each with at least half as many rows as the kernel.
    """
    # autocast applies only to the forward pass
    if torch.is_autocast_enabled(x.device.type) and x.dtype != torch.float64:
        dtype = torch.get_autocast_dtype(x.device.type)
        x, weight, bias = x.to(dtype), weight.to(dtype), None if bias is None else bias.to(dtype)
    if is_transformed():
        exchange, sides, padding = _halo_exchange(weight, axis)
        return _CONVOLUTIONS[x.dim()](pad(apply_operator(exchange, x), sides), weight, bias, padding=padding)
    return _Convolution.apply(x, weight, bias, axis)  # type: ignore[no-any-return,no-untyped-call,unused-ignore]


def _halo_exchange(weight: torch.Tensor, axis: DomainAxis) -> tuple[Operator, list[int], list[int]]:
    """The steps of `row_convolution`: the exchange, the zeros at the ends of the image, and the padding of the rest."""
    dims, halo = weight.dim() - 2, weight.shape[2] // 2
    sides = [0, 0] * (dims - 1) + [halo * (axis.rank == 0), halo * (axis.rank == axis.size - 1)]
    return with_borders(axis, halo, -dims), sides, [0] + [halo] * (dims - 1)


def _differentiable_gradients(
    gradient: torch.Tensor, x: torch.Tensor, weight: torch.Tensor, axis: DomainAxis, wanted: Sequence[bool]
) -> tuple[torch.Tensor | None, torch.Tensor | None, torch.Tensor | None]:
    """Those of `_Convolution`, by the steps of `_halo_exchange`."""
    exchange, sides, padding = _halo_exchange(weight, axis)
    of_x, of_weight, of_bias = _backward(gradient, pad(apply_operator(exchange, x), sides), weight, padding, wanted)
    if of_x is not None:
        of_x = apply_transposed(exchange, pad(of_x, [-side for side in sides]))
    return of_x, of_weight, of_bias


class _Convolution(torch.autograd.Function):
    """The result for zeros around this rank's rows, plus the contribution of the neighbours' rows at the border.

    So rows are sent while this rank's own ones are computed, in both directions, and no activation is copied to join
    them.
    """

    @staticmethod
    def forward(
        ctx: Any, x: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None, axis: DomainAxis
    ) -> torch.Tensor:
        halo = weight.shape[2] // 2
        arriving = axis.swap_borders(x.detach(), halo)
        output = _CONVOLUTIONS[x.dim()](x, weight, bias, padding=halo)
        before, after = arriving()
        if before is not None:  # the upper rows of the kernels see them
            output[:, :, :halo] += _border(before, weight[:, :, :halo])[:, :, -halo:]
        if after is not None:
            output[:, :, -halo:] += _border(after, weight[:, :, -halo:])[:, :, :halo]
        ctx.axis = axis
        ctx.save_for_backward(x, safe_to_save(weight), before, after)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        x, weight, before, after = ctx.saved_tensors
        weight = unmarked(weight)  # as in the forward pass, also if the tensor axis has split it
        if not is_ordinary_backward(gradient):
            return *_differentiable_gradients(gradient, x, weight, ctx.axis, ctx.needs_input_grad[:3]), None
        halo, wanted = weight.shape[2] // 2, ctx.needs_input_grad[:2]
        inside = [0, 0] * (x.dim() - 3)  # no padding in the dims after the rows
        of_before = of_after = of_upper = of_lower = None
        if before is not None:
            seen = pad(gradient[:, :, :halo], (*inside, halo - 1, 0))
            of_before, of_upper = _border_backward(seen, before, weight[:, :, :halo], wanted)
        if after is not None:
            seen = pad(gradient[:, :, -halo:], (*inside, 0, halo - 1))
            of_after, of_lower = _border_backward(seen, after, weight[:, :, -halo:], wanted)
        arriving = ctx.axis.swap(of_before, of_after) if wanted[0] else None
        of_x, of_weight, of_bias = _backward(
            gradient, x, weight, [halo] * (x.dim() - 2), (*wanted, ctx.needs_input_grad[2])
        )
        if of_weight is not None:
            if of_upper is not None:
                of_weight[:, :, :halo] += of_upper
            if of_lower is not None:
                of_weight[:, :, -halo:] += of_lower
        if arriving and of_x is not None:
            from_before, from_after = arriving()
            if from_before is not None:
                of_x[:, :, :halo] += from_before
            if from_after is not None:
                of_x[:, :, -halo:] += from_after
        return of_x, of_weight, of_bias, None


def _border(rows: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    """The contribution of a neighbour's rows, through the rows of kernels that see them: (n, out_channels, 2 * rows -
    1, ...).
    """
    return _CONVOLUTIONS[rows.dim()](rows, weight, padding=_border_padding(rows, weight))


def _border_padding(rows: torch.Tensor, weight: torch.Tensor) -> list[int]:
    return [rows.shape[2] - 1, *(length // 2 for length in weight.shape[3:])]


def _border_backward(
    gradient: torch.Tensor, rows: torch.Tensor, weight: torch.Tensor, wanted: Sequence[bool]
) -> tuple[torch.Tensor | None, torch.Tensor | None]:
    """The gradients with respect to the rows, and to these rows of the kernels."""
    return _backward(gradient, rows, weight, _border_padding(rows, weight), (*wanted, False))[:2]


def _backward(
    gradient: torch.Tensor, x: torch.Tensor, weight: torch.Tensor, padding: Sequence[int], wanted: Sequence[bool]
) -> tuple[torch.Tensor | None, torch.Tensor | None, torch.Tensor | None]:
    """torch's own backward, with respect to the input, the weight and the bias."""
    ones = [1] * len(padding)
    sizes = [len(weight)], ones, padding, ones, False, [0] * len(padding), 1
    return torch.ops.aten.convolution_backward(gradient, x, weight, *sizes, wanted)  # type: ignore[no-any-return]


class ImageNorm(torch.nn.GroupNorm):
    """`hpctrain.nn.image_norm`, for some rows or channels of images."""

    def __init__(self, channels: int, mean: Change, dtype: torch.dtype) -> None:
        super().__init__(1, channels, dtype=dtype)
        self._mean = mean

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Any shape (n, own channels, own rows, width)."""
        return normalise(input, self._mean) * self.weight[:, None, None] + self.bias[:, None, None]


def normalise(x: torch.Tensor, mean: Change, eps: float = EPS) -> torch.Tensor:
    """Normalise to mean 0 and variance 1, where `mean` computes the mean over all ranks. All of these ranks."""
    if is_transformed():
        centred = _wide(x) - _spread(mean, _wide(x))
        return (centred * (_spread(mean, centred * centred) + eps).rsqrt()).to(x.dtype)
    return _Normalised.apply(x, mean, eps)[0]  # type: ignore[no-any-return,no-untyped-call,unused-ignore]


def _spread(mean: Change, x: torch.Tensor) -> torch.Tensor:
    """The mean in the place of each element: an operator that is its own transpose."""

    def spread(array: torch.Tensor) -> torch.Tensor:
        return mean(array).expand_as(array)  # type: ignore[no-any-return]

    return apply_operator(Operator(spread, spread), x)


class _Normalised(torch.autograd.Function):
    """Normalisation to mean 0 and variance 1, and its backward; 16-bit numbers are summed in 32 bits, as in torch.

    The factor is the second result, so that autograd knows how it depends on the input, which is not kept.
    """

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, mean: Change, eps: float) -> tuple[torch.Tensor, torch.Tensor]:
        normal, scale = normalised(mean, _wide(x.detach()), eps)
        normal, scale = normal.to(x.dtype), scale.expand_as(x)
        ctx.mean = mean
        ctx.save_for_backward(normal, scale)
        ctx.set_materialize_grads(False)
        return normal, scale

    @staticmethod
    def backward(
        ctx: Any, gradient: torch.Tensor | None, of_scale: torch.Tensor | None
    ) -> tuple[torch.Tensor, None, None]:
        normal, scale = ctx.saved_tensors
        gradient = torch.zeros_like(normal) if gradient is None else gradient
        mean = ctx.mean if is_ordinary_backward(gradient) else partial(_spread, ctx.mean)
        before = gradient_before(mean, _wide(gradient), _wide(normal), scale)
        if of_scale is not None:
            before = before - scale * scale * normal * _spread(ctx.mean, of_scale)
        return before.to(gradient.dtype), None, None


def _wide(x: torch.Tensor) -> torch.Tensor:
    return x.float() if x.itemsize == 2 else x


class DomainAttention(CausalAttention):
    """Causal attention for some positions; the other ranks of the domain axis have the others."""

    def __init__(self, own: OwnHeads) -> None:
        super().__init__(own.heads, own.kv_heads)
        self._before, self._after = own.before, own.after

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """From (n, own positions, features) to (n, own positions, heads * width of a head), of all heads."""
        return apply_operator(self._after, super().forward(apply_operator(self._before, x)))


class DomainFlatten(torch.nn.Module):
    """From some rows of all samples to a block of whole samples on each rank, with one row for each sample."""

    def __init__(self, axis: DomainAxis, rows: Sequence[range]) -> None:
        """`rows` are those of each rank."""
        super().__init__()
        self._axis, self._rows = axis, rows

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """From (n, channels, own rows, width) to (own samples, size)."""
        return to_samples(input, self._axis, self._rows).flatten(1)


def to_samples(x: torch.Tensor, axis: DomainAxis, rows: Sequence[range], dim: int = -2) -> torch.Tensor:
    """From some rows of all samples, (n, ..., own rows, ...), to (own samples, ..., all rows, ...). All ranks.

    `dim`: that of the rows, from the end.
    """
    at = x.dim() + dim
    before, behind = x.shape[1:at], x.shape[at + 1 :]
    images = x.reshape(len(x), before.numel(), x.shape[at], behind.numel())
    exchange = Operator(partial(axis.to_samples, rows=rows), partial(axis.to_rows, rows=rows, samples=len(x)))
    whole = apply_operator(exchange, images)
    return whole.reshape(len(whole), *before, whole.shape[2], *behind)
