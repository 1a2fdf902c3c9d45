"""Implementations of torch functions for sequences of which each rank has some positions; see `torch_slabs`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch.nn import functional

from hpctrain.errors import ModelError
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.parallel.domain.nn_attention import OwnHeads, heads_of_ranks
from hpctrain.parallel.domain.torch_slabs import Handler, Rows, RowsMode, rows_of


def vectors(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Vectors instead of numbers: one dim more."""
    return ranks.mark(func(input, *args, **kwargs), rows.at(rows.dim - 1))


def as_complex(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor) -> torch.Tensor:
    """Complex numbers instead of pairs, as for rotary positions: one dim less."""
    return ranks.mark(func(input), rows.at(rows.dim + 1))


def cumsum(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, dim: int, **kwargs: Any) -> torch.Tensor:
    """Cumulative sum over all ranks: with it a model can count positions."""
    rows.check_apart()
    x: torch.Tensor = func(input, dim, **kwargs)
    if dim % input.dim() != rows.dim % input.dim():
        return ranks.mark(x, rows)
    one_each = Rows(tuple(range(rank, rank + 1) for rank in range(ranks.axis.size)), rows.dim)
    totals = ranks.whole(x.narrow(dim, x.shape[dim] - 1, 1), one_each)
    return ranks.mark(x + totals.narrow(dim, 0, ranks.axis.rank).sum(dim, keepdim=True), rows)


def attention(
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attn_mask: torch.Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> torch.Tensor:
    """Attention: ranks exchange positions for heads, and back; see `nn.domain_attention`. Each has the whole mask."""
    size, heads, width = ranks.axis.size, query.shape[-3] if query.dim() > 3 else 1, query.shape[-1]
    if dropout_p:
        raise ModelError(
            "with domain=..., attention does not support dropout_p: set it to 0, and apply dropout afterwards"
        )
    if rows.dim != -2 or rows_of(key) != rows or rows_of(value) != rows or value.shape[-1] != width:
        raise ModelError(
            "with domain=..., query, key and value of attention must have the same positions, and the shape "
            "(samples, heads, positions, width)"
        )
    rows.check_apart()
    if heads < size:
        raise ModelError(
            f"{size} ranks exchange positions for attention heads, but there are only {heads} here: use "
            f"domain={heads} or less, or more heads; with tensor=..., their number must be at least domain x tensor"
        )
    own = OwnHeads.of(ranks.axis, rows.ranges, heads, key.shape[-3])
    given = [its.flatten(0, -4).transpose(1, 2).flatten(2) for its in (query, key, value)]
    whole = apply_operator(own.before, torch.cat(given, -1))
    numbers = own.heads, own.kv_heads, own.kv_heads
    each = whole.view(len(whole), rows.height, sum(numbers), width).transpose(1, 2).split_with_sizes(numbers, 1)
    if attn_mask is not None:
        attn_mask = ranks.complete(attn_mask)
        if attn_mask.dim() > 2 and attn_mask.shape[-3] > 1:
            its, _ = heads_of_ranks(heads, key.shape[-3], size)[ranks.axis.rank]
            attn_mask = attn_mask.narrow(-3, its.start, len(its))
    made = func(*each, attn_mask, is_causal=is_causal, scale=scale, enable_gqa=enable_gqa)
    back = apply_operator(own.after, made.transpose(1, 2).flatten(2))
    back = back.view(len(back), len(ranks.own(rows)), heads, width).transpose(1, 2)
    return ranks.mark(back.reshape(query.shape), rows)


def multi_head_attention(
    ranks: RowsMode,
    func: Any,
    rows: Rows,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    embed_dim_to_check: int,
    num_heads: int,
    in_proj_weight: torch.Tensor | None,
    in_proj_bias: torch.Tensor | None,
    bias_k: torch.Tensor | None,
    bias_v: torch.Tensor | None,
    add_zero_attn: bool,
    dropout_p: float,
    out_proj_weight: torch.Tensor,
    out_proj_bias: torch.Tensor | None,
    training: bool = True,
    key_padding_mask: torch.Tensor | None = None,
    need_weights: bool = True,
    attn_mask: torch.Tensor | None = None,
    is_causal: bool = False,
    **others: Any,
) -> tuple[torch.Tensor, None]:
    """Attention for inputs (positions, samples, width), as `torch.nn.MultiheadAttention` calls it."""
    is_usual = in_proj_weight is not None and bias_k is None and not add_zero_attn
    if need_weights or key_padding_mask is not None or not is_usual or (attn_mask is not None and not is_causal):
        raise ModelError(
            "with domain=..., MultiheadAttention needs need_weights=False, and supports no mask except the "
            "causal one: call it with is_causal=True and an attn_mask, which is then ignored"
        )
    assert in_proj_weight is not None
    biases = in_proj_bias.chunk(3) if in_proj_bias is not None else (None, None, None)
    heads: list[torch.Tensor] = []
    for x, weight, bias in zip((query, key, value), in_proj_weight.chunk(3), biases, strict=True):
        its = functional.linear(x, weight, bias)
        its = its.view(*its.shape[:2], num_heads, its.shape[2] // num_heads).permute(1, 2, 0, 3)
        heads.append(ranks.mark(its, Rows(rows.ranges)))
    sdpa, (q, k, v) = functional.scaled_dot_product_attention, heads
    made = attention(ranks, sdpa, Rows(rows.ranges), q, k, v, None, dropout_p if training else 0.0, is_causal)
    result = functional.linear(made.permute(2, 0, 1, 3).flatten(2), out_proj_weight, out_proj_bias)
    return ranks.mark(result, rows), None


OF_SEQUENCES: Mapping[Any, Handler] = {
    **dict.fromkeys([functional.embedding, functional.one_hot, torch.view_as_real], vectors),
    torch.view_as_complex: as_complex,
    functional.scaled_dot_product_attention: attention,
    functional.multi_head_attention_forward: multi_head_attention,
    **dict.fromkeys([torch.cumsum, torch.Tensor.cumsum], cumsum),
}
"""Handlers by function of torch."""
