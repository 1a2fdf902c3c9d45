"""A `torch.nn.MultiheadAttention` of which each rank of the tensor axis computes some heads."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.nn.functional import linear

from hpctrain.layout.parts import Part, Parts
from hpctrain.model_parallel.tensor.torch_computed_weights import has_tensor, own_tensor
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_attention import attend_by_heads
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.torch_part import plain


def is_attention(layer: torch.nn.Module) -> bool:
    """Whether it computes with the function of torch's own layer."""
    return type(layer).forward is torch.nn.MultiheadAttention.forward


def attention_parts(layer: Any, axis: TensorAxis) -> dict[str, Parts]:
    """This rank's part of each weight, by its name in the layer. The number of ranks must divide that of heads."""
    width, one = layer.embed_dim, Part.whole(1)
    own, packed = Part.of(width, axis.size, axis.rank), Part.of(3 * width, axis.size, axis.rank, 3)
    parts: dict[str, Parts] = {
        "in_proj_weight": (packed, Part.whole(width)),
        "q_proj_weight": (own, Part.whole(width)),
        "k_proj_weight": (own, Part.whole(layer.kdim)),
        "v_proj_weight": (own, Part.whole(layer.vdim)),
        "in_proj_bias": (packed,),
        "bias_k": (one, one, own),
        "bias_v": (one, one, own),
    }
    found = {name: parts[name] for name in parts if has_tensor(layer, name)}
    return {**found, "out_proj.weight": (Part.whole(width), own)}


def split_heads(layer: Any, axis: TensorAxis) -> Callable[[], None]:
    """Make a layer, whose parameters are already those of this rank, compute its heads.

    Returns a function that undoes this.
    """
    layer.forward = partial(_forward, layer, axis, attention_parts(layer, axis))
    return partial(delattr, layer, "forward")


@eager
def _forward(
    layer: Any,
    axis: TensorAxis,
    parts: dict[str, Parts],
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    key_padding_mask: torch.Tensor | None = None,
    need_weights: bool = True,
    attn_mask: torch.Tensor | None = None,
    average_attn_weights: bool = True,
    is_causal: bool = False,
) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Inputs, masks and results are whole. Positions come first in memory, as in torch: dropout draws in that order."""
    is_batched = query.dim() == 3
    used: dict[int, torch.Tensor] = {}  # one sum of gradients for self-attention
    for x in (query, key, value):
        if id(x) not in used:
            positions_first = x.unsqueeze(1) if not is_batched else x.transpose(0, 1) if layer.batch_first else x
            used[id(x)] = apply_operator(axis.used_by_all, positions_first)
    if key_padding_mask is not None and not is_batched:
        key_padding_mask = key_padding_mask.unsqueeze(0)
    key_padding_mask, attn_mask = (  # such as a learned bias for relative positions
        mask if mask is None or not mask.requires_grad else apply_operator(axis.used_by_all, mask)
        for mask in (key_padding_mask, attn_mask)
    )
    (heads,) = Part.of(layer.num_heads, axis.size, axis.rank).ranges
    with plain():
        own = {name: own_tensor(layer, name, parts[name], axis) for name in parts}
        matrices = (
            own["in_proj_weight"].chunk(3) if "in_proj_weight" in own else [own[f"{x}_proj_weight"] for x in "qkv"]
        )
        biases = own["in_proj_bias"].chunk(3) if "in_proj_bias" in own else [None] * 3
        q, k, v = map(linear, (used[id(x)] for x in (query, key, value)), matrices, biases)
        made, weights = attend_by_heads(
            (q, k, v),
            heads,
            layer.num_heads,
            bias_k=own.get("bias_k"),
            bias_v=own.get("bias_v"),
            add_zero_attn=layer.add_zero_attn,
            dropout=layer.dropout if layer.training else 0.0,
            key_padding_mask=key_padding_mask,
            need_weights=need_weights,
            attn_mask=attn_mask,
            is_causal=is_causal,
        )
        output = apply_operator(axis.made_by_all, linear(made, own["out_proj.weight"]))
        output = output if (bias := layer.out_proj.bias) is None else output + bias.to(output.dtype)
    if weights is not None and average_attn_weights:
        weights = apply_operator(axis.made_by_all, weights.sum(1)) / layer.num_heads
    elif weights is not None:
        all_heads = axis.gathering(Part(layer.num_heads, (heads,)))
        weights = apply_operator(all_heads, weights.movedim(1, -1)).movedim(-1, 1).contiguous()
    if not is_batched:
        return output.squeeze(1), None if weights is None else weights.squeeze(0)
    return output.transpose(0, 1) if layer.batch_first else output, weights
