"""How `parallel.tensor` divides the layers of a pretrained model."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any

from hpctrain.errors import ModelError
from hpctrain.parallel.placements import column, divided, row, tp_plan_of
from hpctrain.pretrained.hub import has_transformers_4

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


def placements_of(model: Any) -> Mapping[str, Any]:
    """The model's `tp_plan`, or else the placements whose layers it has; `distribute` verifies either."""
    if model.tp_plan:
        whole = _scaled_embeddings(model)
        return {pattern: style for pattern, style in tp_plan_of(model).items() if pattern not in whole}
    names = [name for name, _ in model.named_modules()]
    known = _WITHOUT_PLAN
    if has_transformers_4():
        known = _IN_TRANSFORMERS_4 + known
    for placements in known:
        if all(any(fnmatchcase(name, pattern) for name in names) for pattern in placements):
            return placements
    return {}


def _scaled_embeddings(model: Any) -> set[str]:
    """An embedding that does more than a lookup, as Gemma's, stays whole, and so does a head that is tied to it."""
    embedding = model.get_input_embeddings()
    if not hasattr(embedding, "embed_scale"):
        return set()
    return {name for name, layer in model.named_modules() if getattr(layer, "weight", None) is embedding.weight}


def known_placements(placements: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """The same. Raises ModelError if there are none."""
    if not placements:
        raise ModelError(f"parallel.tensor: {name} has no tp_plan for its layers: use parallel.shard or pipeline")
    return placements
