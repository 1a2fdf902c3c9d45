"""Checks that a torch layer supports its placement, and finds this rank's part of each of its weights."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts
from hpctrain.model_parallel.placements import (
    Column,
    Divided,
    LayerPlacement,
    Replicated,
    Row,
    Split,
    StackedExperts,
    parts_of_linear,
)
from hpctrain.model_parallel.tensor.torch_placed_names import Layers
from hpctrain.model_parallel.tensor.torch_split_attention import attention_parts, is_attention
from hpctrain.model_parallel.tensor.torch_split_experts import expert_parts
from hpctrain.model_parallel.tensor.torch_split_linear import Matrix
from hpctrain.model_parallel.tensor.torch_split_norm import num_features
from hpctrain.nn.features import parameter_parts
from hpctrain.nn.tensor_axis import TensorAxis


def parts_of(
    name: str, layer: torch.nn.Module, placement: LayerPlacement, axis: TensorAxis
) -> tuple[Mapping[str, Parts], Matrix | None]:
    """Return the parts by the names of the weights, and the matrix of a `column()` or `row()`. Raises ModelError."""
    if isinstance(placement, Divided):
        return _parts_of_heads(name, layer, placement, axis), None
    if isinstance(placement, StackedExperts):
        return expert_parts(name, layer, axis), None
    if isinstance(placement, Split):
        return _parts_of_features(name, layer, axis), None
    if isinstance(placement, Replicated):
        return {}, None
    return _parts_of_matrix(name, layer, placement, axis)


def _parts_of_heads(name: str, layer: torch.nn.Module, placement: Divided, axis: TensorAxis) -> dict[str, Parts]:
    parts: dict[str, Parts] = {}
    size = axis.size
    for attribute in placement.attributes:
        number = getattr(layer, attribute, None)
        if isinstance(number, torch.nn.Parameter) and number.dim():
            heads = Part.of(len(number), size, axis.rank)
            parts[f"{name}.{attribute}"] = (heads, *map(Part.whole, number.shape[1:]))
            number = len(number)
        if not isinstance(number, int):
            numbers = [key for key, value in vars(layer).items() if type(value) is int]
            raise ModelError(
                f'placements: "{name}" has no number "{attribute}" to divide; it has {", ".join(numbers) or "none"}'
            )
        if number % size:
            raise ModelError(
                f'placements: "{name}" has {attribute}={number}, which is not a multiple of tensor={size}: '
                f"use for example {number // size * size or size}"
            )
    if is_attention(layer):
        parts |= {f"{name}.{own}": of_weight for own, of_weight in attention_parts(layer, axis).items()}
    return parts


def _parts_of_features(name: str, layer: torch.nn.Module, axis: TensorAxis) -> dict[str, Parts]:
    length, size = num_features(layer), axis.size
    groups = getattr(layer, "num_groups", 1)
    if length < size or (groups > 1 and groups % size):
        raise ModelError(
            f'placements: split() does not support "{name}", {layer}: it is for LayerNorm and RMSNorm of one '
            "dim, GroupNorm, BatchNorm, InstanceNorm, and convolutions with a group for each channel; each of "
            f"the {size} ranks needs at least one feature, and the same number of groups, if there are several"
        )
    features = Part.of(length, size, axis.rank)
    parts: dict[str, Parts] = {}
    for own, tensor in (*layer._parameters.items(), *layer._buffers.items()):
        if tensor is not None and tensor.dim():
            parts[f"{name}.{own}"] = (features, *map(Part.whole, tensor.shape[1:]))
    return parts


def _parts_of_matrix(
    name: str, layer: torch.nn.Module, placement: Column | Row, axis: TensorAxis
) -> tuple[dict[str, Parts], Matrix]:
    matrix = Matrix.of(layer)
    if matrix is None:
        raise ModelError(
            f'placements: {placement} does not support "{name}", a {type(layer).__qualname__}: it is for '
            "torch.nn.Linear and other layers that consist of a product and a bias, convolutions without "
            "groups, and embeddings without max_norm and scale_grad_by_freq"
        )
    inputs, outputs = parts_of_linear(name, placement, matrix.inputs, matrix.outputs, axis.size, axis.rank)
    parts: dict[str, Parts] = {}
    for own, of_weight in parameter_parts(inputs, outputs, getattr(placement, "gather", False)).items():
        if getattr(layer, own, None) is not None:
            parts[f"{name}.{own}"] = of_weight[::-1] if matrix.is_transposed else of_weight
    parts[f"{name}.weight"] += tuple(map(Part.whole, matrix.kernel_size))
    return parts, matrix


def place_tied_embeddings(placements: dict[str, LayerPlacement], layers: Layers) -> None:
    """An embedding that shares its weights with a divided last layer is divided in the same way, by tokens."""
    heads = {layers[name]._parameters.get("weight") for name, placed in placements.items() if type(placed) is Column}
    for name, layer in layers.items():
        if type(layer) is torch.nn.Embedding and layer.weight in heads:
            placements.setdefault(name, Row())


def names_of_tied(layers: Layers, parts: Mapping[str, Parts]) -> Sequence[str]:
    """Further names of parameters that several layers share, and of which each uses the same part.

    An example are the vectors of some tokens, in an embedding with `row()` and a head with `classes()`.
    """
    first: dict[torch.nn.Parameter, str] = {}
    further = []
    named = (  # of each layer, which may have several names itself
        (f"{name}.{own}" if name else own, parameter)
        for name, layer in layers.items()
        for own, parameter in layer._parameters.items()
        if parameter is not None
    )
    for name, parameter in named:
        other = first.setdefault(parameter, name)
        if parts.get(name) != parts.get(other):
            placed, apart = (name, other) if name in parts else (other, name)
            raise ModelError(
                f'placements: the weights of "{placed.rpartition(".")[0]}" are also "{apart}", which needs other '
                "parts of them: omit both, or place the embedding with row() and the output layer with classes()"
            )
        if other != name and name in parts:
            further.append(name)
    return further
