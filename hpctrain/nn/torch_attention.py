"""Multi-head attention as `torch.nn.MultiheadAttention` computes it, for all heads and queries, or for some of them."""

from __future__ import annotations

from collections.abc import Mapping
from math import sqrt
from typing import Any

import torch
from torch.nn import functional
from torch.overrides import handle_torch_function, has_torch_function

from hpctrain.errors import ModelError
from hpctrain.torch_support import internals

Blocks = Mapping[int, tuple[int, int]]
"""For dims of the attention weights of which a rank computes a block: its start, and the whole length."""


def attend(
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    mask: torch.Tensor | None,
    *,
    is_causal: bool,
    dropout: float,
    need_weights: bool,
    blocks: Blocks,
    scale: float | None = None,
) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Attention of (samples, heads, positions, width), and its weights if they are needed. `mask` is added to scores.

    Dropout draws the mask of all heads and queries, as one process does. A `TorchFunctionMode` sees one function.
    """
    if has_torch_function((query, key, value)):
        given = query, key, value, mask
        named: dict[str, Any] = {"is_causal": is_causal, "dropout": dropout, "need_weights": need_weights}
        return handle_torch_function(attend, given, *given, blocks=blocks, scale=scale, **named)
    if not dropout and not need_weights:
        return functional.scaled_dot_product_attention(query, key, value, mask, is_causal=is_causal, scale=scale), None
    scores = (query * (1 / sqrt(query.shape[-1]) if scale is None else scale)) @ key.mT
    if is_causal:
        mask = causal_mask(query, range(query.shape[-2]), key.shape[-2])
    scores = scores if mask is None else scores + mask
    # As in torch: for a query without any key, weights are NaN if they are asked for, and 0 otherwise.
    weights = scores.softmax(-1) if need_weights else internals.safe_softmax(scores, -1)
    if dropout:
        shape = [blocks[dim][1] if dim in blocks else weights.shape[dim] for dim in range(-weights.dim(), 0)]
        factors = functional.dropout(weights.new_ones(shape), dropout)
        for dim, (start, _) in blocks.items():
            factors = factors.narrow(dim, start, weights.shape[dim])
        weights = weights * factors
    return weights.to(value.dtype) @ value, weights if need_weights else None


def causal_mask(like: torch.Tensor, queries: range, num_keys: int) -> torch.Tensor:
    """The mask that hides later positions from the queries at these positions."""
    return like.new_full((len(queries), num_keys), -torch.inf).triu(queries.start + 1)


def additive(mask: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    """A mask to add to scores, from one that may instead be True for the keys to hide."""
    if mask.dtype != torch.bool:
        return mask
    return torch.zeros_like(mask, dtype=like.dtype).masked_fill(mask, -torch.inf)


def attend_by_heads(
    projected: tuple[torch.Tensor, torch.Tensor, torch.Tensor],
    heads: range,
    num_heads: int,
    *,
    bias_k: torch.Tensor | None,
    bias_v: torch.Tensor | None,
    add_zero_attn: bool,
    dropout: float,
    key_padding_mask: torch.Tensor | None,
    need_weights: bool,
    attn_mask: torch.Tensor | None,
    is_causal: bool,
) -> tuple[torch.Tensor, torch.Tensor | None]:
    """What `multi_head_attention_forward` does between its projections, for some `heads`; masks are those of all.

    From queries, keys and values (positions, samples, features) to the same for the queries, and to the weights
    (samples, heads, queries, keys) if they are needed.
    """
    query, key, value = projected
    if is_causal and attn_mask is None:
        raise ModelError("MultiheadAttention needs an attn_mask with is_causal=True, as in one process")
    is_causal = is_causal and key_padding_mask is None and not need_weights  # a hint: then the mask is not read
    mask = None if is_causal or attn_mask is None else additive(attn_mask, query)
    if mask is not None and mask.dim() == 3:
        mask = mask.unflatten(0, (-1, num_heads))[:, heads.start : heads.stop]  # type: ignore[no-untyped-call]
    if key_padding_mask is not None:
        padding = additive(key_padding_mask, query)[:, None, None]
        mask = padding if mask is None else mask + padding
    for further in [(bias_k, bias_v)] * (bias_k is not None) + [(key.new_zeros(1),) * 2] * add_zero_attn:
        key, value = (
            torch.cat([x, one.expand(1, *x.shape[1:])])  # type: ignore[union-attr]
            for x, one in zip((key, value), further, strict=True)
        )
        mask = None if mask is None else functional.pad(mask, (0, 1))
    query, key, value = (
        x.view(*x.shape[:2], len(heads), x.shape[2] // len(heads)).permute(1, 2, 0, 3) for x in (query, key, value)
    )
    blocks = {-3: (heads.start, num_heads)}
    made, weights = attend(
        query, key, value, mask, is_causal=is_causal, dropout=dropout, need_weights=need_weights, blocks=blocks
    )
    return made.permute(2, 0, 1, 3).flatten(2), weights
