"""The placements of a model of transformers, in jobs and in loops. The check of placements verifies them.

A `tp_plan` serves all configurations of an architecture, and leaves some things to the code of transformers. So it is
fitted to the layers of the model, and the experts are added.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib.metadata import version
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.model_parallel.placements import (
    Replicated,
    StackedExperts,
    as_pattern,
    column,
    divided,
    fits_pattern,
    row,
)
from hpctrain.model_parallel.tensor.torch_placed_names import Layers, unwrapped_names
from hpctrain.model_parallel.tensor.torch_split_experts import has_stacked_experts

_DISTILBERT = {
    **dict.fromkeys(("*.q_lin", "*.k_lin", "*.v_lin", "*.lin1"), column()),
    **dict.fromkeys(("*.out_lin", "*.lin2"), row()),
}
_BERT = {  # also RoBERTa
    **dict.fromkeys(("*.self.query", "*.self.key", "*.self.value", "*.intermediate.dense"), column()),
    "*.output.dense": row(),
}
_HEADS = divided("num_attention_heads", "all_head_size")
_WITHOUT_PLAN: tuple[Mapping[str, Any], ...] = (
    {"*.attn": divided("split_size"), "*.c_attn": column(3), "*.c_fc": column(), "*.c_proj": row()},  # GPT-2
    {"*.relative_position_bias": "replicate", "*.fc1": column(), "*.fc2": row()},  # Swin, whose bias has all heads
    {  # BART, Whisper
        **dict.fromkeys(("*.q_proj", "*.k_proj", "*.v_proj", "*.fc1"), column()),
        **dict.fromkeys(("*.out_proj", "*.fc2"), row()),
        **dict.fromkeys(("*.self_attn", "*.encoder_attn"), divided("num_heads")),
    },
    {  # ViT, DINOv2
        **dict.fromkeys(("*.q_proj", "*.k_proj", "*.v_proj", "*.fc1"), column()),
        **dict.fromkeys(("*.o_proj", "*.fc2"), row()),
    },
    _DISTILBERT,
    _BERT,
    {  # ViT, in older versions of transformers
        **dict.fromkeys(("*.query", "*.key", "*.value", "*.intermediate.dense"), column()),
        "*.output.dense": row(),
        "*.attention.attention": _HEADS,
    },
)
# There, these layers take the number of heads from their attributes, and not from the shape of a tensor.
_IN_TRANSFORMERS_4 = ({**_DISTILBERT, "*.attention": divided("n_heads", "dim")}, {**_BERT, "*.self": _HEADS})
# Their plans overlook that these layers compute with all heads or with their whole weight.
_INDIVISIBLE = ("DogeAttention", "DoryLMHead", "EsmcAttention", "Glm5NextTextLinearAttention", "NeoMMEAttention")


def placements_of(model: Any) -> Mapping[str, Any]:
    """Return the model's `tp_plan`, or else the placements whose layers it has. Empty if there are none."""
    layers = _unwrapped_layers(model)
    plan = getattr(model, "tp_plan", None) or {}
    placements = _fitted(plan, layers)
    if not placements:
        placements = dict(_without_plan(layers))
    for name, layer in layers.items():
        if hasattr(layer, "has_gate") and has_stacked_experts(layer):  # the common interface of experts
            placements[as_pattern(name)] = StackedExperts()
    return placements


def _unwrapped_layers(model: torch.nn.Module) -> Layers:
    """The layers and their names as they were before peft or the compiler wrapped them."""
    layers: dict[str, Any] = dict(model.named_modules())
    unwrapped = {}
    for name, earlier_name in unwrapped_names(layers).items():
        layer = layers[name]
        if "base_layer" not in name.split("."):
            unwrapped[earlier_name] = layer.get_base_layer() if "base_layer" in layer._modules else layer
    return unwrapped


def _fitted(plan: Mapping[str, Any], layers: Layers) -> dict[str, Any]:
    whole = _staying_whole(layers)
    placements: dict[str, Any] = {}
    of_heads: dict[str, list[str]] = {}
    for pattern, style in plan.items():
        outer, _, key = pattern.rpartition(".")
        owners = {name: layer for name, layer in layers.items() if fits_pattern(outer, name)}
        for name, owner in owners.items():
            if style == "colwise" and owner._parameters.get(key) is not None and not has_stacked_experts(owner):
                of_heads.setdefault(name, []).append(key)  # such as the sinks of attention
        matches = [name for name in layers if name and fits_pattern(pattern, name)]
        names = [name for name in matches if layers[name]._parameters.get("weight") not in whole]
        if not names or style == "local_params":
            continue
        if style == "mla_kv_a_proj":  # all heads share the rotary part of its outputs; the rest goes to a column()
            for name in names:
                if rotary := getattr(owners[name.rpartition(".")[0]], "qk_rope_head_dim", 0):
                    placements[name] = Replicated(rotary)
        else:
            placements |= dict.fromkeys([pattern] if names == matches else names, style)
    return placements | {name: divided(*keys) for name, keys in of_heads.items()}


def _staying_whole(layers: Layers) -> set[torch.Tensor]:
    """The weights that ranks cannot divide, whatever the plan says. Layers that are tied to them stay whole too."""
    whole: set[torch.Tensor] = set()
    for layer in layers.values():
        is_scaled = isinstance(layer, torch.nn.Embedding) and type(layer) is not torch.nn.Embedding  # as Gemma's
        if is_scaled or type(layer).__name__ in _INDIVISIBLE:
            whole.update(layer.parameters())
    return whole


def _without_plan(layers: Layers) -> Mapping[str, Any]:
    known = _WITHOUT_PLAN
    if version("transformers").startswith("4."):
        known = _IN_TRANSFORMERS_4 + known
    for placements in known:
        if all(any(fits_pattern(pattern, name) for name in layers) for pattern in placements):
            return placements
    return {}


def known_placements(placements: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """Return the placements of the pretrained model of a job. Raises ModelError if there are none."""
    if not placements:
        raise ModelError(f"parallel.tensor: {name} has no tp_plan for its layers: use parallel.shard or pipeline")
    return placements
