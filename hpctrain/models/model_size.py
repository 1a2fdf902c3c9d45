"""The size of a model, from shapes alone: its weights, and the activations that it keeps for the backward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import prod

from hpctrain.models.layers.blocks import count_weights
from hpctrain.models.layers.spec import LayerSpec, Shape
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.module import Parameter
from hpctrain.nn.tensor_axis import TensorAxis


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
        narrow_bytes: of its smallest weights, if they have less than 32 bits; else 0.
    """

    blocks: Sequence[BlockSize]
    frozen: int = 0
    is_complete: bool = True
    narrow_bytes: int = 0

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


def size_of_layers(layers: Sequence[LayerSpec], input_shape: Shape, *, is_torch: bool) -> ModelSize:
    """The size of a model with these whole layers. Tied weights count for the first layer that has them."""
    blocks, shape = [], input_shape
    seen: set[Parameter] = set()
    for layer, counts in zip(layers, count_weights(layers, (DomainAxis(), TensorAxis(), ExpertAxis())), strict=True):
        shape, saved = layer.size(shape, is_torch)
        blocks.append(BlockSize(sum(counts[parameter] for parameter in counts.keys() - seen), saved, prod(shape)))
        seen.update(counts)
    return ModelSize(blocks)
