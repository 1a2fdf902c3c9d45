"""Implementations of torch functions for sequences of which each rank has some positions; see `torch_slabs`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch.nn import functional

from hpctrain.model_parallel.domain.nn_attention import OwnHeads, heads_of_ranks
from hpctrain.model_parallel.domain.torch_local import of_elements
from hpctrain.model_parallel.domain.torch_rows import NeedsAllRows, Rows, rows_of
from hpctrain.model_parallel.domain.torch_slabs import Handler, RowsMode, takes_any_rows
from hpctrain.nn.torch_attention import additive, attend, attend_by_heads, causal_mask
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support.tracing.torch_pytree import each_tensor


def vectors(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Vectors instead of numbers: one dim more."""
    if kwargs.get("max_norm") is not None or kwargs.get("scale_grad_by_freq"):
        raise NeedsAllRows
    return ranks.mark(func(input, *args, **kwargs), rows.at(rows.dim - 1))


def one_hot(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, num_classes: int = -1) -> torch.Tensor:
    """By default the number of classes depends on all positions."""
    if num_classes < 0:
        raise NeedsAllRows
    return vectors(ranks, func, rows, input, num_classes)


@takes_any_rows
def cross_entropy(ranks: RowsMode, func: Any, rows: Rows, input: Any, target: Any, **options: Any) -> torch.Tensor:
    """Compute the loss of each position, so that no rank needs all logits."""
    place = input.dim() + rows.dim
    is_for_each = options["reduction"] == "none" and options["reduce"] is None and options["size_average"] is None
    if not is_for_each or not rows_of(input) or place == 1 or not 0 < target.dim() < input.dim():
        raise NeedsAllRows
    rows = rows.at(rows.dim + (place == 0))
    return ranks.mark(func(input, ranks.aligned(rows, target), **each_tensor(options, ranks.complete)), rows)


def as_complex(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor) -> torch.Tensor:
    """Complex numbers instead of pairs, as for rotary positions: one dim less."""
    if rows.dim == -1:
        raise NeedsAllRows
    return ranks.mark(func(input), rows.at(rows.dim + 1))


def cumsum(ranks: RowsMode, func: Any, rows: Rows, input: torch.Tensor, dim: int, **kwargs: Any) -> torch.Tensor:
    """Cumulative sum over all ranks: with it a model can count positions."""
    x: torch.Tensor = func(input, dim, **kwargs)
    if dim % input.dim() != rows.dim % input.dim():
        return ranks.mark(x, rows)
    rows.check_apart()
    one_each = Rows(tuple(range(rank, rank + 1) for rank in range(ranks.axis.size)), rows.dim)
    totals = ranks.whole(x.narrow(dim, x.shape[dim] - 1, 1), one_each)
    return ranks.mark(x + totals.narrow(dim, 0, ranks.axis.rank).sum(dim, keepdim=True, dtype=x.dtype), rows)


@takes_any_rows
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
    """Attention: ranks exchange positions for heads, and back; see `nn.domain_attention`. Each has the whole mask.

    Where that is not possible, see `_of_own_queries`.
    """
    if rows.dim < -2 and not dropout_p and not enable_gqa:  # each rank has whole sequences, such as windows
        return of_elements(ranks, func, rows, query, key, value, attn_mask, is_causal=is_causal, scale=scale)  # type: ignore[no-any-return]
    _check_queries(rows, query)
    heads = query.shape[-3] if query.dim() > 2 else 1
    if dropout_p or not can_exchange(ranks, query, key, value) or (attn_mask is not None and query.dim() > 4):
        if enable_gqa:
            key, value = (x.repeat_interleave(heads // x.shape[-3], -3) for x in map(ranks.complete, (key, value)))
        if attn_mask is not None and attn_mask.dtype == torch.bool:
            attn_mask = additive(~ranks.complete(attn_mask), query)
        options = {"is_causal": is_causal, "dropout": dropout_p, "need_weights": False, "blocks": {}, "scale": scale}
        return _of_own_queries(ranks, rows, query, key, value, attn_mask, **options)[0]
    if attn_mask is not None:
        attn_mask = ranks.complete(attn_mask)
        if attn_mask.dim() > 2 and attn_mask.shape[-3] > 1:
            its, _ = heads_of_ranks(heads, key.shape[-3], ranks.axis.size)[ranks.axis.rank]
            attn_mask = attn_mask.narrow(-3, its.start, len(its))
    compute = partial(func, attn_mask=attn_mask, is_causal=is_causal, scale=scale, enable_gqa=enable_gqa)
    return with_own_heads(ranks, rows, compute, query, key, value)


def can_exchange(ranks: RowsMode, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> bool:
    """Whether these tensors suit `with_own_heads`."""
    rows = rows_of(query)
    if not rows or rows != Rows(rows.ranges, -2) or not rows == rows_of(key) == rows_of(value) or query.dim() < 4:
        return False
    are_alike = key.shape == value.shape and key.shape[:-3] == query.shape[:-3]
    return are_alike and query.shape[-3] >= ranks.axis.size


def with_own_heads(
    ranks: RowsMode,
    rows: Rows,
    compute: Callable[..., Any],
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
) -> torch.Tensor:
    """Call `compute` with all positions of this rank's heads, and return this rank's positions of all heads."""
    heads, _, width = query.shape[-3:]
    own = OwnHeads.of(ranks.axis, rows.ranges, heads, key.shape[-3])
    given = [its.flatten(0, -4).transpose(1, 2).flatten(2) for its in (query, key, value)]
    whole = apply_operator(own.before, torch.cat(given, -1))
    numbers = own.heads, own.kv_heads, own.kv_heads
    each = whole.view(len(whole), rows.height, sum(numbers), width).transpose(1, 2).split_with_sizes(numbers, 1)
    made = compute(*each)
    back = apply_operator(own.after, made.transpose(1, 2).flatten(2))
    back = back.view(len(back), len(ranks.own(rows)), heads, width).transpose(1, 2)
    return ranks.mark(back.reshape(query.shape), rows)


def _check_queries(rows: Rows, query: torch.Tensor) -> None:
    rows.check(2)
    if not rows_of(query):
        raise NeedsAllRows


def _of_own_queries(
    ranks: RowsMode,
    rows: Rows,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    mask: torch.Tensor | None,
    **options: Any,
) -> tuple[torch.Tensor, torch.Tensor | None]:
    """`attend` for the queries of this rank, which gathers all keys and values."""
    own = ranks.own(rows)
    key, value = ranks.complete(key), ranks.complete(value)
    if options["is_causal"]:
        mask = causal_mask(query, own, key.shape[-2])
    elif mask is not None and rows_of(mask) != rows:
        mask = ranks.own_part(rows, ranks.complete(mask))
    options |= {"is_causal": False, "blocks": {**options["blocks"], -2: (own.start, rows.height)}}
    made, weights = attend(query, key, value, mask, **options)
    return ranks.mark(made, rows), None if weights is None else ranks.mark(weights, rows)


@takes_any_rows
def attention_with_weights(
    ranks: RowsMode, func: Any, rows: Rows, *tensors: Any, **options: Any
) -> tuple[torch.Tensor, torch.Tensor | None]:
    """`attend`, with query, key, value and mask."""
    _check_queries(rows, tensors[0])
    if options["dropout"] or options["need_weights"]:
        return _of_own_queries(ranks, rows, *tensors, **options)
    query, key, value, mask = tensors
    sdpa = functional.scaled_dot_product_attention
    return attention(
        ranks, sdpa, rows, query, key, value, mask, 0.0, options["is_causal"], scale=options["scale"]
    ), None


@takes_any_rows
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
    use_separate_proj_weight: bool = False,
    q_proj_weight: torch.Tensor | None = None,
    k_proj_weight: torch.Tensor | None = None,
    v_proj_weight: torch.Tensor | None = None,
    static_k: torch.Tensor | None = None,
    static_v: torch.Tensor | None = None,
    average_attn_weights: bool = True,
    is_causal: bool = False,
) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Attention for inputs (positions, samples, width), as `torch.nn.MultiheadAttention` calls it."""
    if static_k is not None or static_v is not None or query.dim() != 3:
        raise NeedsAllRows
    if bias_k is not None or add_zero_attn:  # they have more positions than the queries
        key, value = ranks.complete(key), ranks.complete(value)
    key_padding_mask, attn_mask = each_tensor((key_padding_mask, attn_mask), ranks.complete)
    matrices: Any = (q_proj_weight, k_proj_weight, v_proj_weight) if in_proj_weight is None else in_proj_weight.chunk(3)
    biases: Any = (None, None, None) if in_proj_bias is None else in_proj_bias.chunk(3)
    with ranks:  # torch calls a handler outside its mode
        q, k, v = map(functional.linear, (query, key, value), matrices, biases)
        made, weights = attend_by_heads(
            (q, k, v),
            range(num_heads),
            num_heads,
            bias_k=bias_k,
            bias_v=bias_v,
            add_zero_attn=add_zero_attn,
            dropout=dropout_p if training else 0.0,
            key_padding_mask=key_padding_mask,
            need_weights=need_weights,
            attn_mask=attn_mask,
            is_causal=is_causal,
        )
        weights = weights.mean(1) if weights is not None and average_attn_weights else weights
        return functional.linear(made, out_proj_weight, out_proj_bias), weights


OF_SEQUENCES: Mapping[Any, Handler] = {
    **dict.fromkeys([functional.embedding, torch.view_as_real], vectors),
    functional.one_hot: one_hot,
    functional.cross_entropy: cross_entropy,
    torch.view_as_complex: as_complex,
    functional.scaled_dot_product_attention: attention,
    attend: attention_with_weights,
    functional.multi_head_attention_forward: multi_head_attention,
    torch.cumsum: cumsum,
    torch.Tensor.cumsum: cumsum,
}
"""Handlers by function of torch."""
