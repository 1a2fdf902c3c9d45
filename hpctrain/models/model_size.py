"""The size of a model, from shapes alone: its weights, and the activations that it keeps for the backward pass."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from math import prod
from types import SimpleNamespace
from typing import Any

from hpctrain.models.nn_layers import NnLayers
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis, num_places
from hpctrain.nn.layer_spec import LayerSpec
from hpctrain.nn.tensor_axis import TensorAxis

Shape = tuple[int, ...]

_SHAPES_ONLY = SimpleNamespace(zeros=lambda shape, dtype: SimpleNamespace(shape=shape))  # in place of NumPy


@dataclass(frozen=True)
class BlockSize:
    """The numbers in a block of a model.

    Attributes:
        weights: that are trained.
        saved: a lower bound of the activations of one sample that it keeps for the backward pass; 0 if unknown.
        outputs: for one sample; 0 if unknown.
    """

    weights: int
    saved: int = 0
    outputs: int = 0


@dataclass(frozen=True)
class ModelSize:
    """The size of a whole model, before it is divided among ranks.

    Attributes:
        blocks: a user's own model is one block.
        frozen: number of weights that are not trained.
        is_complete: False while a factory is still adding layers. Its weights then count as frozen, as they may be.
    """

    blocks: Sequence[BlockSize]
    frozen: int = 0
    is_complete: bool = True

    @property
    def trained(self) -> int:
        """Number of weights that are trained."""
        return sum(block.weights for block in self.blocks)


@dataclass(frozen=True)
class SizeCheck:
    """The check of a model's size before it is created.

    Attributes:
        check: raises an exception for a model that is too large.
        small_bytes: a factory may allocate weights of this size before its model is checked.
    """

    check: Callable[[ModelSize], None]
    small_bytes: float


def count_weights(
    specs: Sequence[LayerSpec], domain: DomainAxis, tensor: TensorAxis, experts: ExpertAxis
) -> Iterable[int]:
    """The number of weights of each layer on a rank of these axes, the same for both engines."""
    layers = NnLayers(_SHAPES_ONLY, "float32", 0, domain, tensor, experts)
    for spec in specs:
        yield sum(prod(parameter.value.shape) for _, parameter in spec.make(layers, {}).named_parameters())


def size_of_layers(specs: Sequence[LayerSpec], input_shape: Shape, *, is_torch: bool) -> ModelSize:
    """The size of a built-in model with these whole layers."""
    blocks, shape = [], input_shape
    for spec, weights in zip(specs, count_weights(specs, DomainAxis(), TensorAxis(), ExpertAxis()), strict=True):
        shape, saved = _forward(spec, shape, is_torch)
        blocks.append(BlockSize(0 if spec.layer == "tied_linear" else weights, saved, prod(shape)))
    return ModelSize(blocks)


def _in_turn(specs: Iterable[LayerSpec], shape: Shape, is_torch: bool) -> tuple[Shape, int]:
    total = 0
    for spec in specs:
        shape, saved = _forward(spec, shape, is_torch)
        total += saved
    return shape, total


def _forward(spec: LayerSpec, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
    """The shape of a layer's output for one sample, and how many numbers it keeps at least: mostly its input."""
    given = prod(shape)
    arguments: tuple[Any, ...] = spec.arguments
    match spec.layer, arguments:
        case "linear", (_, outputs):
            return (*shape[:-1], outputs), given
        case "tied_linear", (embedding,):
            return (*shape[:-1], embedding.arguments[0]), given
        case "conv", (_, channels, kernel_size):  # `nn.conv` keeps every window
            return (channels, *shape[1:]), given * (1 if is_torch else kernel_size**2)
        case "max_pool", (cell,):
            return (shape[0], shape[1] // cell, shape[2] // cell), 0
        case "upsample", (factor,):
            return (shape[0], shape[1] * factor, shape[2] * factor), 0
        case "add_channel", _:
            return (1, *shape), 0
        case "flatten", _:
            return (given,), 0
        case "rows", _:
            return (shape[1], shape[0] * shape[2]), 0
        case "last_position", _:
            return shape[1:], 0
        case "embedding", (_, width):
            return (*shape, width), 0
        case (("layer_norm" | "image_norm" | "gelu"), _):
            return shape, given
        case "query_key_value", (width, heads, kv_heads):
            return (shape[0], width + 2 * width // heads * kv_heads), given
        case "causal_attention", (heads, kv_heads):  # `nn.attention` keeps the weights of all pairs of positions
            return (shape[0], shape[1] // (heads + 2 * kv_heads) * heads), given + heads * shape[0] ** 2 * (
                not is_torch
            )
        case "experts", (_, number, capacity):  # which token is at which place, as a matrix
            return shape, 9 * given + shape[0] * number * num_places(shape[0], number, capacity)
        case (("rnn" | "lstm"), (_, width)):
            return (shape[0], width), shape[0] * width * (4 if spec.layer == "lstm" else 1)
        case "tree_lstm", (_, width):  # trees may have a single node
            return (width,), 4 * width
        case "residual", (branch,):
            return _in_turn(branch.values(), shape, is_torch)
        case "beside", (branch,):
            inner, saved = _in_turn(branch.values(), shape, is_torch)
            return (shape[0] + inner[0], *shape[1:]), saved
        case "adversarial", (*models, num_classes):
            linear = (layer for model in models for layer in model.values() if layer.layer == "linear")
            return (3 + 2 * num_classes,), sum(layer.arguments[0] for layer in linear)
    return shape, 0
