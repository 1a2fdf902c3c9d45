"""Kernels for torch's matrix products on CPUs, which give large products to oneDNN and all others to torch's own.

They are the last stage of torch's dispatcher. So they serve every model, also in backward passes and in compiled code,
and autograd, autocast, subclasses and modes have already done their work. Wrong arguments go to torch's own kernels,
which raise the usual errors.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_onednn import LARGE, OneDnn, is_faster

_FEWEST_TERMS_TO_ADD = 64  # with fewer, adding the product in a second pass takes more time than oneDNN saves

Product = Callable[..., Tensor | None]
"""Gets a `OneDnn` and the arguments of an operator. Returns None if torch's own kernel should compute."""


def register(onednn: OneDnn) -> None:
    """Apply the patch MATRIX_PRODUCTS, unless the program has its own kernels for these operators."""
    products: dict[str, Product] = {
        "mm": _mm,
        "mm.out": _mm,  # compiled code calls the forms with `out`
        "addmm": _addmm,
        "addmm.out": _addmm,
        "addmm_": _addmm_in_place,
        "bmm": _bmm,
        "bmm.out": _bmm,
    }
    own = {name: torch.library.get_kernel(f"aten::{name}", "CPU").call_boxed for name in products}
    if patches.replace_products({name: _kernel(onednn, product, own[name]) for name, product in products.items()}):
        onednn.fallback = partial(own["mm"], torch.DispatchKeySet(torch.DispatchKey.CPU))
        patches.on_undo(patches.MATRIX_PRODUCTS, partial(setattr, onednn, "fallback", None))


def _kernel(onednn: OneDnn, product: Product, torch_kernel: Callable[..., Tensor]) -> Callable[..., Tensor]:
    without_overrides, numel, dim, size = internals.DisableTorchFunction, Tensor.numel, Tensor.dim, Tensor.size

    @eager
    def kernel(keys: Any, *tensors: Tensor, **options: Any) -> Tensor:
        with without_overrides():  # else subclasses and modes would see the calls below
            a, b = tensors[-2:]
            if dim(b) and numel(a) * size(b, -1) >= LARGE and onednn.fallback:
                result = _on_plain_tensors(partial(product, onednn), tensors, options)
                if result is not None:
                    return result
        return torch_kernel(keys, *tensors, **options)

    return kernel


def _on_plain_tensors(product: Product, tensors: Sequence[Tensor], options: dict[str, Any]) -> Tensor | None:
    """A subclass may override methods such as `__len__`, which torch's own kernels do not call."""
    plain, out = [*map(_plain, tensors)], options.get("out")
    result = product(*plain, **options) if out is None else product(*plain, **{**options, "out": _plain(out)})
    if result is None:
        return None
    if result is plain[0]:  # in place
        return tensors[0]
    return result if out is None else out


def _plain(tensor: Tensor) -> Tensor:
    return tensor if type(tensor) in (Tensor, torch.nn.Parameter) else Tensor.as_subclass(tensor, Tensor)


def _mm(onednn: OneDnn, a: Tensor, b: Tensor, *, out: Tensor | None = None) -> Tensor | None:
    if not (is_faster(a, b) and _has_room(out, a, b)):
        return None
    return onednn.product(a, b, out=out)


def _addmm(
    onednn: OneDnn, bias: Tensor, a: Tensor, b: Tensor, *, beta: Any = 1, alpha: Any = 1, out: Tensor | None = None
) -> Tensor | None:
    if not (is_faster(a, b) and _has_room(out, a, b) and _are_ones(alpha, beta) and bias.dtype is a.dtype):
        return None
    if bias.shape == b.shape[1:]:
        return onednn.product(a, b, bias.contiguous() if out is None else bias.clone(), out)
    if bias.shape == (len(a), b.shape[1]) and len(b) >= _FEWEST_TERMS_TO_ADD:
        result = onednn.product(a, b)  # not into `out`, which may be the bias
        return torch.add(result, bias, out=result if out is None else out)
    return None


def _addmm_in_place(
    onednn: OneDnn, total: Tensor, a: Tensor, b: Tensor, *, beta: Any = 1, alpha: Any = 1
) -> Tensor | None:
    if not (is_faster(a, b) and _has_room(total, a, b) and _are_ones(alpha, beta) and len(b) >= _FEWEST_TERMS_TO_ADD):
        return None
    return total.add_(onednn.product(a, b))


def _bmm(onednn: OneDnn, a: Tensor, b: Tensor, *, out: Tensor | None = None) -> Tensor | None:
    """`einsum` makes a batch of one. In larger batches, as of attention, several dimensions change with the data."""
    if not all(batch.dim() == 3 and len(batch) == 1 for batch in (a, b, out) if batch is not None):
        return None
    result = _mm(onednn, a[0], b[0], out=None if out is None else out[0])
    if result is None:
        return None
    return result.unsqueeze_(0) if out is None else out


def _are_ones(*factors: Any) -> bool:
    return all(isinstance(factor, int | float) and factor == 1 for factor in factors)


def _has_room(out: Tensor | None, a: Tensor, b: Tensor) -> bool:
    """Whether the product can be written into `out` as it is, without overwriting a factor."""
    if out is None:
        return True
    if out.shape != (len(a), b.shape[1]) or out.dtype is not a.dtype or not out.is_contiguous():
        return False
    return not (internals.is_alias_of(out, a) or internals.is_alias_of(out, b))
