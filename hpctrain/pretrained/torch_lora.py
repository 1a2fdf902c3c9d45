"""Adds the adapters of `model.lora` to a model of transformers. peft decides what the targets mean."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.pretrained.torch_backbone import freeze_statistics

_ALL = "all-linear"


def head_layers(model: Any, new: set[str]) -> list[str]:
    """Return the layers of a classifier that are trained whole: its head, and those with `new` weights."""
    heads = [name for name, layer in model.named_children() if layer is not model.base_model and [*layer.parameters()]]
    return sorted({*heads, *(name.rpartition(".")[0] for name in new if name.partition(".")[0] not in heads)})


def with_lora(model: Any, lora: Mapping[str, Any], trained: Sequence[str], *, by_peft: bool, **options: Any) -> Any:
    """Return the model of peft. Raises ModelError, and peft's own errors.

    `trained`: see `head_layers`. `options`: for LoraConfig. Without `by_peft`, targets are only the plain layers of the
    base model, as in checkpoints that lack "lora_by_peft".
    """
    from peft import LoraConfig, get_peft_model
    from transformers.pytorch_utils import Conv1D

    skipped = tuple(f"{name}." for name in (trained if by_peft else trained or head_layers(model, set())))
    kinds = torch.nn.Linear | Conv1D | torch.nn.Conv2d | torch.nn.Embedding
    layers = {name: layer for name, layer in model.named_modules() if isinstance(layer, kinds)}
    heads = [name for name in layers if f"{name}.".startswith(skipped) or layers[name] is model.get_output_embeddings()]
    layers = {name: layer for name, layer in layers.items() if name not in heads}
    targets = lora.get("targets", _ALL)
    if targets == _ALL and not any(isinstance(layer, torch.nn.Linear | Conv1D) for layer in layers.values()):
        # As in a ResNet. peft cannot merge adapters into convolutions with groups.
        targets = [name for name, layer in layers.items() if isinstance(layer, torch.nn.Conv2d) and layer.groups == 1]
    if not by_peft or lora.get("dropout"):  # peft refuses dropout for the stacked weights of experts
        if targets == _ALL:
            targets = [name for name, layer in layers.items() if isinstance(layer, torch.nn.Linear | Conv1D)]
        _check_targets(targets, layers)
        targets = [name for name in layers if any(_matches(name, target) for target in targets)]
    config = LoraConfig(
        r=lora.get("r", 8),
        lora_alpha=lora.get("alpha", lora.get("r", 8)),
        lora_dropout=lora.get("dropout", 0.0),
        target_modules=targets,
        exclude_modules=heads if trained else None,
        modules_to_save=[*trained] or None,
        fan_in_fan_out=any(isinstance(layer, Conv1D) for layer in layers.values()),
        **options,
    )
    try:
        with warnings.catch_warnings(action="ignore"):  # every rank would warn of tied weights, which exports handle
            adapted = get_peft_model(model, config).train()
    finally:
        # peft ignores a misspelt target beside a right one. It has taken those that mean experts out of this set.
        if targets != _ALL:
            _check_targets(sorted({*targets}.intersection(config.target_modules or ())), layers)
    freeze_statistics(model)  # an adapter does not hold them
    return adapted


def lora_notes(model: Any, lora: Mapping[str, Any]) -> list[str]:
    """Return a note if all linear layers were asked for, but the experts have no adapters."""
    experts = [weights for name, weights in model.named_parameters() if ".experts." in name]
    if lora.get("targets", _ALL) != _ALL or not experts or any(weights.requires_grad for weights in experts):
        return []
    reason = "peft has none for this model, or the run began without them"
    if lora.get("dropout"):
        reason = "peft cannot combine them with model.lora.dropout"
    return [f"the experts have no LoRA adapters: {reason}"]


def _matches(name: str, target: str) -> bool:
    return f".{name}".endswith(f".{target}")


def _check_targets(targets: Iterable[str], layers: Mapping[str, Any]) -> None:
    for target in targets:
        if not any(_matches(name, target) for name in layers):
            names = ", ".join(sorted({name.rpartition(".")[2] for name in layers}))
            raise ModelError(f'model.lora.targets has "{target}", but the layers of model.pretrained are {names}')
