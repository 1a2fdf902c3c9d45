"""The records of pooling and upsampling."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction

from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.spec import (
    LayerSpec,
    RowSplit,
    Shape,
    TensorSplit,
)
from hpctrain.nn.features import Features
from hpctrain.nn.module import Module
from hpctrain.nn.pool import MaxPool2d, Upsample2d


class ResizeSpec(LayerSpec):
    """A layer that resizes each channel by its one stride in `row_strides`. No cell of it lies on two ranks."""

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        (stride,) = self.row_strides()
        return (shape[0], shape[1] // stride, shape[2] // stride), 0

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        return self, split.given

    def split_domain_rows(self, split: RowSplit) -> tuple[LayerSpec, RowSplit]:
        return self, split.scaled(*self.row_strides())


@dataclass(frozen=True)
class MaxPoolSpec(ResizeSpec):
    """The maximum of each cell; incomplete cells are dropped."""

    kernel_size: int

    def build_nn(self, builder: NnBuilder) -> Module:
        return MaxPool2d(builder.xp, self.kernel_size)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        import torch

        return torch.nn.MaxPool2d(self.kernel_size)

    def row_strides(self) -> Sequence[Fraction]:
        return [Fraction(self.kernel_size)]


@dataclass(frozen=True)
class UpsampleSpec(ResizeSpec):
    """Each pixel becomes `factor` by `factor` pixels."""

    factor: int

    def build_nn(self, builder: NnBuilder) -> Module:
        return Upsample2d(builder.xp, self.factor)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        import torch

        return torch.nn.Upsample(scale_factor=self.factor)

    def row_strides(self) -> Sequence[Fraction]:
        return [Fraction(1, self.factor)]
