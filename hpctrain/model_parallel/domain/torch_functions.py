"""Implementations of torch functions for images of which each rank has some rows.

Each gets the mode, the torch function that it replaces, the rows of its input, and the arguments of the user.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch.nn import functional

from hpctrain.model_parallel.domain.torch_activation_hooks import OF_GRADIENTS
from hpctrain.model_parallel.domain.torch_layers import normalise, row_convolution
from hpctrain.model_parallel.domain.torch_local import LOCAL, of_channels
from hpctrain.model_parallel.domain.torch_rows import NeedsAllRows, Rows, whole_shape
from hpctrain.model_parallel.domain.torch_sequences import OF_SEQUENCES
from hpctrain.model_parallel.domain.torch_shapes import OF_SHAPES, mean
from hpctrain.model_parallel.domain.torch_slabs import Handler, RowsMode

Lengths = int | Sequence[int]
"""Lengths for the rows and each further dim, or one for all."""


def convolution(
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    input: torch.Tensor,
    weight: torch.Tensor,
    bias: torch.Tensor | None = None,
    stride: Lengths = 1,
    padding: Lengths | str = 0,
    dilation: Lengths = 1,
    groups: int = 1,
) -> torch.Tensor:
    """Any convolution. For the most common one, rows are exchanged while the rank computes its own."""
    dims = weight.dim() - 2
    rows.check(dims)
    strides, dilations = _each(stride, dims), _each(dilation, dims)
    sizes = [dilated * (length - 1) + 1 for dilated, length in zip(dilations, weight.shape[2:], strict=True)]
    if isinstance(padding, str):
        given = [(size - 1) // 2 if padding == "same" else 0 for size in sizes]
        behind = [size // 2 if padding == "same" else 0 for size in sizes]
    else:
        given = behind = [*_each(padding, dims)]
    halo = sizes[0] // 2
    keeps_size = halo and sizes == [2 * halo + 1] * dims and given == [halo] * dims
    if keeps_size and input.dim() == weight.dim() and {*strides, *dilations, groups} == {1}:
        rows.check_border(halo)
        return ranks.mark(row_convolution(input, weight, bias, ranks.axis), rows)
    window, results = ranks.window(input, rows, sizes[0], strides[0], given[0], behind[0])
    if given[1:] != behind[1:]:
        more = ((0, last - first) for first, last in zip(reversed(given[1:]), reversed(behind[1:]), strict=True))
        window = functional.pad(window, [*chain.from_iterable(more)])
    return ranks.mark(func(window, weight, bias, strides, (0, *given[1:]), dilations, groups), results)


def conv_transpose(
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    input: torch.Tensor,
    weight: torch.Tensor,
    bias: torch.Tensor | None = None,
    stride: Lengths = 1,
    padding: Lengths = 0,
    output_padding: Lengths = 0,
    groups: int = 1,
    dilation: Lengths = 1,
) -> torch.Tensor:
    """Transposed convolution: row i contributes to the `size` rows of the result from `i * step - above` on."""
    dims = weight.dim() - 2
    rows.check(dims)
    strides, dilations = _each(stride, dims), _each(dilation, dims)
    (above, *given), (more, *behind), step = _each(padding, dims), _each(output_padding, dims), strides[0]
    size = dilations[0] * (weight.shape[2] - 1) + 1
    made = (rows.height - 1) * step - 2 * above + size + more
    results = rows.cut([0, *(own.start * step - above + (size - 1) // 2 for own in rows.ranges[1:])], made)
    gap = int(size < step)  # some output rows see no input row, but exist nevertheless
    wanted = [
        (-((size - 1 - above - its.start) // step) - gap, (its.stop - 1 + above) // step + 1 + gap)
        for its in results.ranges
    ]
    first, own = wanted[ranks.axis.rank][0], ranks.own(results)
    x = ranks.take(input, rows, wanted)
    x = func(x, weight, bias, strides, (0, *given), (0, *behind), groups, dilations)
    begin = own.start - (first * step - above)
    return ranks.mark(x.narrow(rows.dim, begin, len(own)), results)


def max_pool(
    dims: int,
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    input: torch.Tensor,
    kernel_size: Lengths,
    stride: Lengths | None = None,
    padding: Lengths = 0,
    dilation: Lengths = 1,
    ceil_mode: bool = False,
    return_indices: bool = False,
) -> torch.Tensor:
    """Beyond the image is nothing that could be the maximum."""
    rows.check(dims)
    if ceil_mode or return_indices:
        raise NeedsAllRows
    sizes, dilations, (above, *given) = _each(kernel_size, dims), _each(dilation, dims), _each(padding, dims)
    strides = _each(stride or kernel_size, dims)
    size = dilations[0] * (sizes[0] - 1) + 1
    window, results = ranks.window(input, rows, size, strides[0], above, above, -torch.inf)
    return ranks.mark(func(window, sizes, strides, (0, *given), dilations), results)


def avg_pool(
    dims: int,
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    input: torch.Tensor,
    kernel_size: Lengths,
    stride: Lengths | None = None,
    padding: Lengths = 0,
    ceil_mode: bool = False,
    count_include_pad: bool = True,
    divisor_override: int | None = None,
) -> torch.Tensor:
    """Beyond the image are zeros, which count."""
    rows.check(dims)
    sizes, (above, *given) = _each(kernel_size, dims), _each(padding, dims)
    is_padded = any((above, *given))
    if ceil_mode or (is_padded and not count_include_pad):
        raise NeedsAllRows
    strides = _each(stride or kernel_size, dims)
    window, results = ranks.window(input, rows, sizes[0], strides[0], above, above)
    divisor = () if divisor_override is None else (divisor_override,)  # not supported in one dim
    return ranks.mark(func(window, sizes, strides, (0, *given), False, True, *divisor), results)


def interpolate(
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    input: torch.Tensor,
    size: Lengths | None = None,
    scale_factor: float | Sequence[float] | None = None,
    mode: str = "nearest",
    align_corners: bool | None = None,
    recompute_scale_factor: bool | None = None,
    antialias: bool = False,
) -> torch.Tensor:
    """Upsampling by an integer factor."""
    if align_corners or antialias:
        raise NeedsAllRows
    dims, number = input.dim() - 2, len(ranks.own(rows))
    rows.check(dims)
    if size is not None:
        asked, *others = _each(size, dims)
        factor = asked / rows.height
    else:
        assert scale_factor is not None
        factor, *factors = scale_factor if isinstance(scale_factor, Sequence) else (scale_factor,) * dims
    times, halo = int(factor), _BORDER_OF.get(mode, 0)
    if times != factor or times < 1:
        raise NeedsAllRows
    wanted = [(own.start - halo, own.stop + halo) for own in rows.ranges]
    x = ranks.take(input, rows, wanted, None)
    if size is not None:
        x = func(x, (times * x.shape[2], *others), None, mode, align_corners)
    else:
        x = func(x, None, (times, *factors), mode, align_corners, recompute_scale_factor)
    return ranks.mark(x.narrow(2, times * halo, times * number), rows.multiplied(times))


def pixel_shuffle(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, upscale_factor: int) -> torch.Tensor:
    """Channels become rows and columns."""
    rows.check(2)
    return ranks.mark(func(input, upscale_factor), rows.multiplied(upscale_factor))


def pad(
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    input: torch.Tensor,
    pad: Sequence[int],
    mode: str = "constant",
    value: float | None = None,
) -> torch.Tensor:
    """The first and the last rank add rows, or leave them out."""
    sides, at = [*pad, *[0, 0] * -rows.dim], 2 * (-rows.dim - 1)  # the last dim comes first
    above, below = sides[at : at + 2]
    if mode == "circular" and (above or below):
        raise NeedsAllRows
    if not above and not below:
        return ranks.mark(func(input, pad, mode, value), rows)
    rows.check_apart()
    if mode == "reflect":
        rows.check_border(max(above, below) + 1)
    results = rows.cut([0, *(own.start + above for own in rows.ranges[1:])], rows.height + above + below)
    rank, last = ranks.axis.rank, len(rows.ranges) - 1
    sides[at : at + 2] = 0 if rank else above, below if rank == last else 0
    return ranks.mark(func(input, sides[: len(pad)], mode, value), results)


def group_norm(
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    input: torch.Tensor,
    num_groups: int,
    weight: torch.Tensor | None = None,
    bias: torch.Tensor | None = None,
    eps: float = 1e-5,
) -> torch.Tensor:
    """Normalise each group of each sample, with sums over the ranks."""
    rows.check(input.dim() - 2)
    groups = input.reshape(len(input), num_groups, -1)
    number = groups.shape[2] // len(ranks.own(rows)) * rows.height

    def mean(x: torch.Tensor) -> torch.Tensor:
        return ranks.axis.sum(x.sum(2, keepdim=True)) / number  # type: ignore[no-any-return]

    return ranks.mark(_affine(normalise(groups, mean, eps).reshape(input.shape), weight, bias), rows)


def instance_norm(
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    input: torch.Tensor,
    running_mean: torch.Tensor | None = None,
    running_var: torch.Tensor | None = None,
    weight: torch.Tensor | None = None,
    bias: torch.Tensor | None = None,
    use_input_stats: bool = True,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> torch.Tensor:
    """Each channel is a group."""
    if running_mean is not None:
        raise NeedsAllRows
    return group_norm(ranks, func, rows, input, input.shape[1], weight, bias, eps)


def batch_norm(
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    input: torch.Tensor,
    running_mean: torch.Tensor | None,
    running_var: torch.Tensor | None,
    weight: torch.Tensor | None = None,
    bias: torch.Tensor | None = None,
    training: bool = False,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> torch.Tensor:
    """Batch normalisation with sums over ranks: for each channel, over the samples that the ranks compute together."""
    if not training:
        return of_channels(ranks, func, rows, input, running_mean, running_var, weight, bias, False, momentum, eps)
    rows.check(input.dim() - 2)
    others = 0, *range(2, input.dim())  # all dims except the channels
    number = len(input) * rows.height * input.shape[3:].numel()
    found: list[torch.Tensor] = []  # first the mean, then the variance

    def mean(x: torch.Tensor) -> torch.Tensor:
        found.append(ranks.axis.sum(x.sum(others, keepdim=True)) / number)
        return found[-1]

    normal = normalise(input, mean, eps)
    with torch.no_grad():
        for running, its, factor in zip((running_mean, running_var), found, (1, number / (number - 1)), strict=False):
            if running is not None:
                running.lerp_((its.flatten() * factor).to(running.dtype), momentum)
    scaled = _affine(normal, weight, bias)  # mixed precision keeps these weights in 32 bits, but not the next layer's
    return ranks.mark(scaled if torch.is_autocast_enabled(input.device.type) else scaled.to(input.dtype), rows)


def linear(
    ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None = None
) -> torch.Tensor:
    """Computes each row independently, or complete images if the rows are its features."""
    if rows.dim == -1:
        raise NeedsAllRows
    return ranks.mark(func(input, weight, bias), rows)


def adaptive_avg_pool(
    dims: int, ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, output_size: Lengths
) -> torch.Tensor:
    """The mean of each channel."""
    if {*_each(output_size, dims)} != {1}:
        raise NeedsAllRows
    return mean(ranks, torch.mean, rows, input, [*range(-dims, 0)], keepdim=True)


def dropout(
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    input: torch.Tensor,
    p: float = 0.5,
    training: bool = True,
    inplace: bool = False,
) -> torch.Tensor:
    """The same mask as in one process: each rank draws it for complete images, with the same random numbers."""
    if not training or not p:
        return input
    factors = ranks.own_part(rows, func(_ones_in_order_of(input, ranks.memory_order(input)), p)).clone()
    return ranks.mark(input.mul_(factors) if inplace else input * factors, rows)


def _ones_in_order_of(input: torch.Tensor, order: list[int]) -> torch.Tensor:
    """torch draws a mask in the order of the memory, and that of MultiheadAttention has positions first."""
    shape = whole_shape(input)
    ones = input.new_ones([shape[dim] for dim in order])
    return ones.movedim(tuple(range(input.dim())), order)


def _affine(normal: torch.Tensor, weight: torch.Tensor | None, bias: torch.Tensor | None) -> torch.Tensor:
    """Scale and shift each channel."""
    weight, bias = (its if its is None else its.view(-1, *[1] * (normal.dim() - 2)) for its in (weight, bias))
    if weight is None:
        return normal.clone() if bias is None else normal + bias  # backward needs it, and the next layer may change it
    scaled = normal * weight
    return scaled if bias is None else scaled.add_(bias)


def _each(value: Lengths, dims: int) -> Sequence[int]:
    """A value for each dim."""
    values = [value] if isinstance(value, int) else [*value]
    return values * dims if len(values) == 1 else values


_BORDER_OF = {"linear": 1, "bilinear": 1, "trilinear": 1, "bicubic": 2}
"""Number of rows above and below that each mode of `interpolate` needs."""

HANDLERS: Mapping[Any, Handler] = {
    **dict.fromkeys([torch.conv1d, torch.conv2d, torch.conv3d], convolution),
    **dict.fromkeys([torch.conv_transpose1d, torch.conv_transpose2d, torch.conv_transpose3d], conv_transpose),
    **{
        getattr(module, f"{name}{dims}d"): partial(handler, dims)
        for dims in (1, 2, 3)
        for name, handler in (("max_pool", max_pool), ("avg_pool", avg_pool), ("adaptive_avg_pool", adaptive_avg_pool))
        for module in (functional, torch)
        if hasattr(module, f"{name}{dims}d")
    },
    functional.interpolate: interpolate,
    torch.pixel_shuffle: pixel_shuffle,
    functional.pad: pad,
    functional.group_norm: group_norm,
    functional.instance_norm: instance_norm,
    functional.batch_norm: batch_norm,
    functional.dropout: dropout,
    functional.linear: linear,
    **LOCAL,
    **OF_GRADIENTS,
    **OF_SHAPES,
    **OF_SEQUENCES,
}
