"""The functions of torch that are known to compute each row independently, and for which arguments they do."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch

from hpctrain.model_parallel.domain.torch_rows import NeedsAllRows, Rows, is_slice, rows_of
from hpctrain.model_parallel.domain.torch_slabs import Handler, RowsMode, spellings, takes_any_rows
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support.operations import ARITHMETIC, COMPARISONS
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, is_tensor, tensors_in

_WITHOUT_VALUES = """
    dim ndim ndimension dtype device layout itemsize element_size get_device is_cpu is_cuda is_meta is_mps is_xpu is_xla
    is_sparse is_sparse_csr is_nested is_quantized is_mkldnn is_floating_point is_complex is_signed is_conj is_neg
    is_contiguous is_inference is_pinned is_leaf requires_grad requires_grad_ grad_fn retains_grad output_nr
    stride storage_offset data_ptr untyped_storage record_stream result_type names _version _base _cdata _is_view
    _backward_hooks __repr__ __format__ __dir__ __hash__ new_ones new_zeros new_full new_empty new_empty_strided
"""
_OPERATORS = "add sub mul div truediv floordiv mod pow and or xor lshift rshift eq ne lt le gt ge neg pos abs invert"
_MORE_OF_ELEMENTS = """
    subtract multiply divide true_divide floor_divide remainder fmod float_power negative positive absolute sgn signbit
    copysign reciprocal rsqrt exp2 expm1 log2 log10 log1p logit logaddexp xlogy sin cos tan sinh cosh asin acos atan
    atan2 asinh acosh atanh arcsin arccos arctan arctan2 sinc hypot deg2rad rad2deg erf erfc erfinv lgamma gammaln
    digamma expit ndtr i0 floor ceil round trunc frac heaviside fmax fmin greater greater_equal less less_equal
    not_equal isclose isposinf isneginf logical_xor bitwise_and bitwise_or bitwise_xor bitwise_not relu relu6 leaky_relu
    elu selu celu gelu silu mish sigmoid logsigmoid hardsigmoid hardswish hardtanh softplus softsign softshrink
    hardshrink tanhshrink threshold complex polar real imag angle conj resolve_conj resolve_neg float double half
    bfloat16 cfloat cdouble long int short char byte bool type cpu cuda clone detach zeros_like ones_like full_like
    empty_like broadcast_tensors _make_dual _unpack_dual
"""
_OF_ELEMENTS = " ".join([*sorted(ARITHMETIC | COMPARISONS), _MORE_OF_ELEMENTS])
_ALONG_DIM = """
    softmax log_softmax softmin glu cumprod cummax cummin logcumsumexp select narrow index_select count_nonzero
    all any amax amin argmax argmin aminmax prod nansum nanmean logsumexp var std var_mean std_mean median
"""


@takes_any_rows
def without_values(ranks: RowsMode, func: Any, rows: Rows, *args: Any, **kwargs: Any) -> Any:
    """Call a function that reads neither values nor shapes. A new tensor is whole."""
    return func(*args, **kwargs)


@takes_any_rows
def of_elements(ranks: RowsMode, func: Any, rows: Rows, *args: Any, **kwargs: Any) -> Any:
    """Call a function of tensors that are broadcast to one shape."""
    args, kwargs = each_tensor((args, kwargs), partial(ranks.aligned, rows))
    return ranks.keep(func(*args, **kwargs), rows)


@takes_any_rows
def in_place(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
    """Change each element of a tensor. A whole one needs the rows of all ranks."""
    if not rows_of(input):
        raise NeedsAllRows
    return of_elements(ranks, func, rows, input, *args, **kwargs)


@takes_any_rows
def where(ranks: RowsMode, func: Any, rows: Rows, *args: Any, **kwargs: Any) -> Any:
    """Choose between two tensors. With only a condition, torch returns places in whole images."""
    if len(args) + len(kwargs) == 1:
        raise NeedsAllRows
    return of_elements(ranks, func, rows, *args, **kwargs)


@takes_any_rows
def convert(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
    """Change the dtype or the device, perhaps to those of another tensor."""
    result = func(input, *args, **kwargs)
    return ranks.mark(result, rows) if rows_of(input) else result


def contiguous(
    ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, memory_format: Any = torch.contiguous_format
) -> torch.Tensor:
    """Copy a slice on all ranks, also on those where it has no gaps."""
    copy = torch.clone if is_slice(input) else func
    return ranks.mark(copy(input, memory_format=memory_format), rows)


def along(
    place: int, default: Any, ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any
) -> Any:
    """Call a function that combines only the dims in `args[place]`, and keeps or removes them."""
    dim = args[place] if place < len(args) else kwargs.get("dim", kwargs.get("dims", default))
    dims = combined_dims(input, dim)
    if rows.dim in dims:
        raise NeedsAllRows
    results = func(input, *args, **kwargs)
    for result in tensors_in(results):
        removed = sum(dim > rows.dim for dim in dims) if result.dim() < input.dim() else 0
        ranks.mark(result, rows.at(rows.dim + removed))
    return results


def combined_dims(input: torch.Tensor, dim: Any) -> set[int]:
    """Return the dims that the argument `dim` names, from the end. None and () name all."""
    dims = [dim] if dim is not None and not isinstance(dim, Sequence) else dim or range(input.dim())
    if any(type(dim) is not int for dim in dims):
        raise NeedsAllRows
    return {dim % input.dim() - input.dim() for dim in dims}


@takes_any_rows
def extreme(ranks: RowsMode, func: Any, rows: Rows, *args: Any, **kwargs: Any) -> Any:
    """Call `max` or `min`, which take a dim or a second tensor."""
    if "other" in kwargs or any(map(is_tensor, args[1:])):
        return of_elements(ranks, func, rows, *args, **kwargs)
    return along(0, None, ranks, func, rows, *args, **kwargs)


def layer_norm(
    ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, normalized_shape: Any, *args: Any, **kwargs: Any
) -> torch.Tensor:
    """Normalise dims that follow the rows."""
    if len(normalized_shape) >= -rows.dim:
        raise NeedsAllRows
    return ranks.mark(func(input, normalized_shape, *args, **kwargs), rows)


def of_channels(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Call a function of (samples, channels, ...) that treats all places in a channel alike."""
    if input.dim() + rows.dim < 2:
        raise NeedsAllRows
    return ranks.mark(func(input, *args, **kwargs), rows)


@takes_any_rows
def matmul(ranks: RowsMode, func: Any, rows: Rows, *tensors: torch.Tensor, **kwargs: Any) -> torch.Tensor:
    """Multiply matrices, and perhaps add one. The result has the rows of a factor that it does not sum over."""
    if len(tensors) < 2 or kwargs.keys() - {"alpha", "beta"} or not all(map(is_tensor, tensors)):
        raise NeedsAllRows
    *added, left, right = tensors
    kept = [rows for rows, summed in ((rows_of(left), -1), (rows_of(right), -2)) if rows and rows.dim != summed]
    if not kept or min(left.dim(), right.dim()) < 2:
        raise NeedsAllRows
    rows = kept[0]
    left = ranks.aligned(None if rows.dim == -1 else rows, left)
    right = ranks.aligned(None if rows.dim == -2 else rows, right)
    return ranks.mark(func(*(ranks.aligned(rows, x) for x in added), left, right, **kwargs), rows)


@takes_any_rows
def einsum(ranks: RowsMode, func: Any, rows: Rows, equation: Any, *operands: Any) -> torch.Tensor:
    """Compute a sum of products whose result has the subscript of the rows."""
    if not isinstance(equation, str) or "->" not in equation:
        raise NeedsAllRows
    tensors = [*tensors_in(operands)]
    *terms, result = equation.replace(" ", "").replace("->", ",").split(",")
    # The dims of an ellipsis get digits as subscripts, from its end.
    digits = [
        "0123456789"[: x.dim() - len(term.replace("...", ""))][::-1] for term, x in zip(terms, tensors, strict=True)
    ]
    terms = [term.replace("...", numbered) for term, numbered in zip(terms, digits, strict=True)]
    result = result.replace("...", max(digits, key=len))
    subscript = next(term[rows.dim] for term, x in zip(terms, tensors, strict=True) if rows_of(x))
    if subscript not in result or any(term.count(subscript) > 1 for term in terms):
        raise NeedsAllRows

    def rows_in(term: str) -> Any:
        return rows.at(term.index(subscript) - len(term)) if subscript in term else None

    return ranks.mark(func(equation, *map(ranks.aligned, map(rows_in, terms), tensors)), rows_in(result))


LOCAL: Mapping[Any, Handler] = {
    **spellings(_WITHOUT_VALUES, without_values),
    **spellings(_OF_ELEMENTS, of_elements),
    **spellings(" ".join(f"__{name}__ __r{name}__" for name in _OPERATORS.split()), of_elements),
    **spellings(" ".join(f"{name}_" for name in _OF_ELEMENTS.split()), in_place),
    **spellings(" ".join(f"__i{name}__" for name in _OPERATORS.split()), in_place),
    **spellings("data grad", in_place),
    **spellings(_ALONG_DIM, partial(along, 0, None)),
    **spellings("roll repeat_interleave normalize norm vector_norm", partial(along, 1, None)),
    **spellings("unbind", partial(along, 0, 0)),
    **spellings("sort argsort", partial(along, 0, -1)),
    **spellings("chunk split split_with_sizes tensor_split", partial(along, 1, 0)),
    **spellings("topk kthvalue fft ifft rfft irfft", partial(along, 1, -1)),
    **spellings("where", where),
    **spellings("to type_as", convert),
    **spellings("contiguous", contiguous),
    **spellings("max min", extreme),
    **spellings("layer_norm rms_norm", layer_norm),
    **spellings("prelu dropout1d dropout2d dropout3d channel_shuffle local_response_norm", of_channels),
    **spellings("matmul __matmul__ mm bmm addmm baddbmm", matmul),
    torch.einsum: einsum,
    apply_operator: of_elements,  # the tensor axis exchanges features
}
"""Handlers by function of torch."""
