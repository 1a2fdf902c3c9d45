"""How `parallel.tensor` divides the layers of a pretrained model."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Any

from hpctrain.errors import ModelError
from hpctrain.parallel.placements import column, divided, row

_WITHOUT_PLAN = (
    {"*.attn": divided("split_size"), "*.c_attn": column(3), "*.c_fc": column(), "*.c_proj": row()},  # GPT-2
    {  # ViT, DINOv2
        **dict.fromkeys(("*.q_proj", "*.k_proj", "*.v_proj", "*.fc1"), column()),
        **dict.fromkeys(("*.o_proj", "*.fc2"), row()),
    },
    {  # DistilBERT
        **dict.fromkeys(("*.q_lin", "*.k_lin", "*.v_lin", "*.lin1"), column()),
        **dict.fromkeys(("*.out_lin", "*.lin2"), row()),
    },
    {  # BERT, RoBERTa
        **dict.fromkeys(("*.self.query", "*.self.key", "*.self.value", "*.intermediate.dense"), column()),
        "*.output.dense": row(),
    },
)


def placements_of(model: Any) -> Mapping[str, Any]:
    """The model's `tp_plan`, or else the placements whose layers it has; `distribute` verifies either."""
    if model.tp_plan:
        return {**model.tp_plan}
    names = [name for name, _ in model.named_modules()]
    for placements in _WITHOUT_PLAN:
        if all(any(fnmatchcase(name, pattern) for name in names) for pattern in placements):
            return placements
    return {}


def known_placements(placements: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """The same. Raises ModelError if there are none."""
    if not placements:
        raise ModelError(f"parallel.tensor: {name} has no tp_plan for its layers: use parallel.shard or pipeline")
    return placements
