"""Causal attention for all records of a row in one call of torch's `varlen_attn`, which is flash attention on a GPU."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from math import isclose
from typing import Any

import torch
from torch.nn.functional import scaled_dot_product_attention

from hpctrain.base.signatures import signature_of
from hpctrain.pretrained.torch_token_layout import TokenLayout, lay_out
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_attention_backends import without_attention_plans
from hpctrain.torch_support.torch_autograd import PROFILED_ATTENTION

_WIDTH_MULTIPLE = 8  # scaled_dot_product_attention pads other heads for the kernel, but varlen_attn does not
_TRIAL_LENGTHS, _TRIAL_WINDOW = (5, 1, 140, 12), 4  # one record is longer than a block of the kernel
_ROUNDING = 0.03  # of the norm of a result: several roundings to bfloat16


@dataclass(frozen=True)
class AttentionForm:
    """What a layer asks of the kernel. `sizes`: the heads and their width, for query, key and value."""

    sizes: tuple[tuple[int, int], ...]
    scale: float | None
    has_window: bool


def attend_in_one_call(
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    layout: TokenLayout,
    *,
    scale: float | None,
    window: int | None,
) -> torch.Tensor | None:
    """Return None if torch has no such call for these tensors, which are (1, heads, positions, width).

    `window`: the number of tokens that a token sees, with itself.
    """
    if not query.is_cuda or not _suits_kernel(query, key, value):
        return None
    function, parameters = _varlen_attention()
    options = _options(parameters, query.shape[-1], scale, window)
    if function is None or options is None:
        return None
    if "enable_gqa" in parameters:
        options["enable_gqa"] = True
    elif (groups := query.shape[1] // key.shape[1]) > 1:
        key, value = key.repeat_interleave(groups, 1), value.repeat_interleave(groups, 1)
    by_position = [tensor.squeeze(0).transpose(0, 1) for tensor in (query, key, value)]
    longest = max(layout.record_lengths)
    with _profiled(query, key, value, layout):
        result = function(*by_position, layout.boundaries, layout.boundaries, longest, longest, **options)
    return result.transpose(0, 1).unsqueeze(0)


def is_one_call_right(form: AttentionForm, dtype: torch.dtype, device: torch.device) -> bool:
    """Whether its result and gradients for random numbers are those of a mask in float32, or there is no such call.

    The logits of a model cannot show that: the kernel takes only 16 bits, in which they are too noisy.
    """
    layout = lay_out([[torch.zeros(length + 1, dtype=torch.long)] for length in _TRIAL_LENGTHS])[2]
    length, generator = sum(_TRIAL_LENGTHS), torch.Generator().manual_seed(0)
    (heads, width), _, (_, value_width) = form.sizes
    query, key, value, gradient = (
        torch.randn(1, length, *sizes, generator=generator).transpose(1, 2)
        for sizes in (*form.sizes, (heads, value_width))
    )
    query /= form.scale * width**0.5 if form.scale else 1  # large scores would amplify the rounding
    inputs = [tensor.to(device, dtype).requires_grad_() for tensor in (query, key, value)]
    for window in (None, _TRIAL_WINDOW) if form.has_window else (None,):
        # With the kernels that training uses: by default, an H100 would take cuDNN here.
        with torch.enable_grad(), torch.autocast(device.type, enabled=False), without_attention_plans():
            row = attend_in_one_call(
                inputs[0], inputs[1], inputs[2], layout.to(device), scale=form.scale, window=window
            )
            if row is None:
                continue
            distances = torch.arange(length)[:, None] - torch.arange(length)
            sees = (distances >= 0) & (distances <= layout.positions[:, None]) & (distances < (window or length))
            wide = [tensor.cpu().float().repeat_interleave(heads // tensor.shape[1], 1) for tensor in inputs]
            masked = scaled_dot_product_attention(wide[0], wide[1], wide[2], sees, scale=form.scale)
            found, expected = ([its, *torch.autograd.grad(its, inputs, gradient.to(its))] for its in (row, masked))
        for ours, theirs in zip(found, expected, strict=True):
            if not (ours.cpu().float() - theirs.cpu().float()).norm() <= _ROUNDING * theirs.cpu().float().norm():
                return False
    return True


def _suits_kernel(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> bool:
    """torch checks its build, the GPU, the dtypes, the sizes of heads, and that the program permits flash attention."""
    if len(query) != 1 or query.shape[-1] % _WIDTH_MULTIPLE:
        return False
    mask, dropout, is_causal, shares_keys = None, 0.0, True, True
    call = torch.backends.cuda.SDPAParams(query, key, value, mask, dropout, is_causal, shares_keys)
    return torch.backends.cuda.can_use_flash_attention(call)


@cache
def _varlen_attention() -> tuple[Callable[..., torch.Tensor] | None, Collection[str]]:
    """Return the function, which older versions of torch lack, and the names of its parameters."""
    try:
        function = import_module("torch.nn.attention.varlen").varlen_attn
    except ImportError:
        return None, ()
    return function, signature_of(function).parameters


def _options(parameters: Collection[str], width: int, scale: float | None, window: int | None) -> dict[str, Any] | None:
    """Return the arguments with which this version of torch computes this attention, or None."""
    if window and torch.version.hip:  # some versions of ROCm's kernel take a window and ignore it
        return None
    if "window_size" in parameters and "scale" in parameters:
        return {"scale": scale, "window_size": (window - 1 if window else -1, 0)}
    has_usual_scale = scale is None or isclose(scale, width**-0.5)
    if "is_causal" in parameters and has_usual_scale and not window:
        return {"is_causal": True}
    return None


def _profiled(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, layout: TokenLayout
) -> AbstractContextManager[Any]:
    """The count of FLOPs reads sizes in a profile, which lacks those of the records."""
    if not internals.profiler_enabled():
        return nullcontext()
    _, heads, _, width = query.shape
    products = 2 * heads * width * sum(length**2 for length in layout.record_lengths)
    if query.requires_grad or key.requires_grad or value.requires_grad:
        products *= 3
    return torch.profiler.record_function(f"{PROFILED_ATTENTION}{products}")
