"""Finds the layers that placements mean, if `torch.compile` or peft has wrapped the model or some of its layers.

Placements use the names of the model without wrappers. A layer with LoRA computes `base_layer(x) + lora_B(lora_A(x))`:
`column()` divides the outputs of `base_layer` and `lora_B`, and `row()` the inputs of `base_layer` and `lora_A`.
Wrappers are recognised by their attributes, so peft is not imported.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import chain

import torch

from hpctrain.errors import ModelError
from hpctrain.model_parallel.placements import (
    Column,
    Divided,
    LayerPlacement,
    Replicated,
    Row,
    Split,
    StackedExperts,
    by_layer,
)
from hpctrain.model_parallel.tensor.torch_split_attention import is_attention

Layers = Mapping[str, torch.nn.Module]

_BY_HEADS = Divided(("num_heads",))


def placed_layers(placements: Mapping[str, LayerPlacement], layers: Layers) -> dict[str, LayerPlacement]:
    """The placement of each layer that is itself divided, by its name in `layers`.

    Raises ModelError as `by_layer` does, and for adapters that cannot be divided.
    """
    found: dict[str, LayerPlacement] = {}
    for name, placement in by_layer(placements, layers, unwrapped_names(layers)).items():
        found |= _inside(name, placement, layers)
    for name in [name for name in found if is_attention(layers[name.rpartition(".")[0]])]:
        attention = name.rpartition(".")[0]
        if found.pop(name) != Row() or found.get(attention) != _BY_HEADS:
            raise ModelError(_of_attention(attention))
    return found


def without_tied(model: torch.nn.Module, placements: Mapping[str, LayerPlacement]) -> dict[str, LayerPlacement]:
    """These without layers that share weights with others, perhaps in another stage: each rank there has them whole.

    For placements that a torch module defines itself, which may be used without stages too.
    """
    layers = dict(model.named_modules())
    weights = {name: [*map(id, layer.parameters(recurse=False))] for name, layer in layers.items()}
    uses = Counter(chain.from_iterable(weights.values()))
    placed = placed_layers(placements, layers)
    tied = [name for name in placed if any(uses[weight] > 1 for weight in weights[name])]
    adapters = tuple(name.removesuffix("base_layer") for name in tied if name.endswith(".base_layer"))
    return {name: placed[name] for name in placed if name not in tied and not name.startswith(adapters)}


def outermost(name: str, layers: Layers) -> torch.nn.Module:
    """The layer that returns the outputs of this one to the model: itself, or the one that adds its adapters."""
    outer, _, own = name.rpartition(".")
    return layers[outer] if own == "base_layer" else layers[name]


def _wrapped(layer: torch.nn.Module) -> list[str]:
    """The paths of the modules that a wrapper calls in its place; none for other modules."""
    inner = layer._modules
    if "_orig_mod" in inner:
        return ["_orig_mod"]
    if "original_module" in inner and isinstance(copies := inner.get("modules_to_save"), torch.nn.ModuleDict):
        return ["original_module", *(f"modules_to_save.{adapter}" for adapter in copies)]
    if "base_model" in inner and hasattr(type(layer), "get_base_model"):  # a PeftModel
        return ["base_model"]
    return ["model"] if "model" in inner and hasattr(type(layer), "inject_adapter") else []  # its tuner


def unwrapped_names(layers: Layers) -> dict[str, str]:
    """The name that each layer had before wrappers were added."""
    names = {"": ""}
    for name, layer in layers.items():
        outer, _, own = name.rpartition(".")
        names.setdefault(name, _joined(names[outer], own))
        names |= {_joined(name, path): names[name] for path in _wrapped(layer)}
    return names


def _inside(name: str, placement: LayerPlacement, layers: Layers) -> Iterator[tuple[str, LayerPlacement]]:
    """The layers that must be divided for the placement of this one."""
    layer = layers[name]
    if paths := _wrapped(layer):
        for path in paths:
            yield from _inside(_joined(name, path), placement, layers)
    elif isinstance(placement, Replicated):
        yield name, placement
    elif isinstance(placement, StackedExperts):
        yield name, placement
        if "base_layer" in layer._modules:
            yield from _inside(f"{name}.base_layer", placement, layers)
    elif "base_layer" in layer._modules:
        yield from _of_lora(name, placement, layer)
    elif is_attention(layer):
        if placement not in (_BY_HEADS, Column(3)):
            raise ModelError(_of_attention(name))
        yield name, _BY_HEADS
    else:
        yield name, placement


def _of_lora(name: str, placement: LayerPlacement, layer: torch.nn.Module) -> Iterator[tuple[str, LayerPlacement]]:
    side = "lora_B" if isinstance(placement, Column) else "lora_A"
    adapters = layer._modules.get(side)
    is_plain = isinstance(adapters, torch.nn.ModuleDict) and not getattr(layer, "lora_variant", None)
    if not is_plain or isinstance(placement, (Split, Divided)) or is_attention(layer.get_submodule("base_layer")):
        raise ModelError(
            f'placements: {placement} does not support the adapter of "{name}", a {type(layer).__qualname__}: ranks '
            "divide only plain LoRA (without use_dora) of linear layers, convolutions and embeddings. Give placements "
            "that omit this layer and the one that it is paired with, or remove it from target_modules"
        )
    assert isinstance(adapters, torch.nn.ModuleDict)
    yield f"{name}.base_layer", placement
    of_adapter = replace(placement, for_loss=False) if isinstance(placement, Column) else placement
    for adapter in adapters:
        yield f"{name}.{side}.{adapter}", of_adapter


def _of_attention(name: str) -> str:
    return (
        f'placements: "{name}" is a torch.nn.MultiheadAttention, which ranks divide by heads, with all its weights: '
        f'use {{"{name}": divided("num_heads")}}, and nothing for the layers in it'
    )


def _joined(outer: str, own: str) -> str:
    return f"{outer}.{own}" if outer else own
