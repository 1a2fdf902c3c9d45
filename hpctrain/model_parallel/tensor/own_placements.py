"""The placements that a model brings with it, in jobs and in loops."""

from __future__ import annotations

from hpctrain.model_parallel.placements import LayerPlacement, as_placements


def own_placements(model: object) -> dict[str, LayerPlacement]:
    """The placements that a model defines, by a method `tensor_placements()` or the `tp_plan` of transformers."""
    listing = getattr(model, "tensor_placements", None)
    if listing:
        return as_placements(listing())
    if hasattr(model, "base_model_prefix"):
        from hpctrain.model_parallel.tensor.torch_transformers_plans import placements_of

        return as_placements(placements_of(model))
    return as_placements(getattr(model, "tp_plan", None) or {})
