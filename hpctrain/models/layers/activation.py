"""The records of activation functions."""

from __future__ import annotations

from dataclasses import dataclass
from math import prod

from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.spec import (
    LayerSpec,
    PositionSplit,
    PositionWiseSpec,
    RowSplit,
    Shape,
    TensorSplit,
)
from hpctrain.nn.activation import GELU, ReLU
from hpctrain.nn.features import Features
from hpctrain.nn.module import Module


class ElementWiseSpec(PositionWiseSpec):
    """A layer without weights that computes each number by itself, and so accepts any part of its input."""

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        return self, split.given

    def split_domain_rows(self, split: RowSplit) -> tuple[LayerSpec, RowSplit]:
        return self, split

    def split_sequence(self, split: PositionSplit) -> LayerSpec:
        return self


@dataclass(frozen=True)
class ReluSpec(ElementWiseSpec):
    """max(x, 0)."""

    def build_nn(self, builder: NnBuilder) -> Module:
        return ReLU(builder.xp)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        import torch

        return torch.nn.ReLU()


@dataclass(frozen=True)
class GeluSpec(ElementWiseSpec):
    """GELU, with the tanh approximation."""

    def build_nn(self, builder: NnBuilder) -> Module:
        return GELU(builder.xp)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_transformer import GELU

        return GELU()

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return shape, prod(shape)
