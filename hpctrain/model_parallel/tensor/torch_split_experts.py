"""The stacked experts of a model of transformers, of which each rank of the tensor axis has some.

All ranks have all tokens and the same router. Each computes its experts for the tokens that chose them, and the results
are summed, with the bytes of one divided MLP. Whole experts may have any gate, bias or norm, and keep the alignment
that grouped kernels need. transformers skips the choices that name the expert after the last one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_operator import apply_operator


def has_stacked_experts(layer: torch.nn.Module) -> bool:
    """Whether all parameters of the layer itself have an entry for each expert in their first dim."""
    weights = [*layer.parameters(recurse=False)]
    number = getattr(layer, "num_experts", None)
    return any(x.dim() == 3 for x in weights) and all(x.shape[:1] == (number,) for x in weights)


def expert_parts(name: str, layer: Any, axis: TensorAxis) -> dict[str, Parts]:
    """Return this rank's parts of the experts, or of peft's adapters around them. Raises ModelError."""
    is_adapter = "base_layer" in layer._modules
    if not is_adapter and not has_stacked_experts(layer):
        raise ModelError(f'placements: "{name}", a {type(layer).__qualname__}, has no stacked experts: omit it')
    fewest = 2 if is_adapter else 1  # peft takes a single expert for a plain matrix
    if layer.num_experts < fewest * axis.size:
        raise ModelError(
            f'placements: "{name}" has {layer.num_experts} experts, but each of {axis.size} ranks needs {fewest}: use '
            "a smaller tensor=..., or shard the parameters"
        )
    experts = Part.of(layer.num_experts, axis.size, axis.rank)
    if not is_adapter:
        return {key: (experts, *map(Part.whole, x.shape[1:])) for key, x in layer.named_parameters(name, recurse=False)}
    parts: dict[str, Parts] = {}
    for adapter, first in layer.lora_A.items():  # the rows of A are (experts, r), the columns of B (r, experts)
        rows = experts.spread(first.out_features)
        columns = Part.beside([experts] * layer.r[adapter])
        parts[f"{name}.lora_A.{adapter}.weight"] = (rows, Part.whole(first.in_features))
        parts[f"{name}.lora_B.{adapter}.weight"] = (Part.whole(layer.lora_B[adapter].out_features), columns)
    return parts


def share_experts(layer: Any, axis: TensorAxis) -> Callable[[], None]:
    """Make a layer, whose parameters are those of this rank already, compute them. Returns what undoes this."""
    experts = Part.of(layer.num_experts, axis.size, axis.rank)
    changes: dict[str, Any] = {"num_experts": experts.size}
    kind: Any = type(layer)
    if "base_layer" not in layer._modules:
        changes["_is_expert_parallel"] = True  # or grouped kernels leave the rows of skipped choices uninitialised
        changes["_share"] = (axis.for_parts(experts), experts)
        layer.__class__ = _shared_class(kind)
    before = {key: value for key, value in vars(layer).items() if key in changes}
    vars(layer).update(changes)

    def undo() -> None:
        layer.__class__ = kind
        for key in changes:
            delattr(layer, key)
        vars(layer).update(before)

    return undo


@cache
def _shared_class(kind: Any) -> type:
    """With a `forward` of its own instead, each layer would need another compiled graph."""
    return type(
        kind.__name__, (kind,), {"forward": _forward, "forward_of_held": kind.forward, "__module__": kind.__module__}
    )


def _forward(
    layer: Any,
    hidden_states: torch.Tensor,
    top_k_index: torch.Tensor | None = None,
    top_k_weights: torch.Tensor | None = None,
) -> torch.Tensor:
    axis, experts = layer._share
    (held,) = experts.ranges
    tokens = apply_operator(axis.used_by_all, hidden_states)
    if top_k_index is None or top_k_weights is None:  # Llama 4 repeats all tokens for each expert
        each = len(tokens) // experts.length
        output = layer.forward_of_held(tokens[held.start * each : held.stop * each])
        output = torch.nn.functional.pad(output, (0, 0, held.start * each, len(tokens) - held.stop * each))
        return apply_operator(axis.made_by_all, output)
    is_elsewhere = (top_k_index < held.start) | (top_k_index >= held.stop)
    choices = (top_k_index - held.start).masked_fill(is_elsewhere, len(held))
    factors = apply_operator(axis.used_by_all, top_k_weights).masked_fill(is_elsewhere, 0)
    output = layer.forward_of_held(tokens, choices, factors)
    if torch.is_grad_enabled() and not output.requires_grad:
        # No token has chosen these experts, but the other ranks need this one in the sums of the backward pass.
        with_adapters = [getattr(layer, key) for key in getattr(layer, "parametrizations", ())]
        for unused in (tokens, factors, *layer.parameters(), *with_adapters):
            output = output + unused[:0].sum()
    return apply_operator(axis.made_by_all, output)
