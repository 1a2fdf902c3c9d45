"""The records of layers that only rearrange or select numbers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import prod

from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.spec import (
    LayerSpec,
    RowSplit,
    Shape,
    TensorSplit,
)
from hpctrain.nn.features import Features
from hpctrain.nn.module import Module
from hpctrain.nn.reshape import Flatten, ImageToSequence, LastPosition, Reshape


@dataclass(frozen=True)
class FlattenSpec(LayerSpec):
    """From samples of any shape to one row for each sample.

    On the domain axis, where the ranks have these `rows`, each sends every other one its rows of some samples.
    """

    rows: tuple[range, ...] = ()

    def build_nn(self, builder: NnBuilder) -> Module:
        if self.rows:
            from hpctrain.model_parallel.domain.nn_layers import DomainFlatten

            return DomainFlatten(builder.domain, self.rows)
        return Flatten()

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        import torch

        if self.rows:
            from hpctrain.model_parallel.domain.torch_layers import DomainFlatten

            return DomainFlatten(builder.domain, self.rows)
        return torch.nn.Flatten()

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return (prod(shape),), 0

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        length = prod(split.shape)
        if split.given and (split.is_image or split.given.length == length):
            return self, split.given.spread(length)
        return super().split_tensor(split)

    def split_domain_rows(self, split: RowSplit) -> tuple[LayerSpec, None]:
        return replace(self, rows=split.rows), None


@dataclass(frozen=True)
class AddChannelSpec(LayerSpec):
    """From images (height, width) to (1, height, width)."""

    height: int
    width: int

    def build_nn(self, builder: NnBuilder) -> Module:
        return Reshape(1, self.height, self.width)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        import torch

        return torch.nn.Unflatten(1, (1, self.height))

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return (1, *shape), 0

    def split_domain_rows(self, split: RowSplit) -> tuple[LayerSpec, RowSplit]:
        return replace(self, height=len(split.own)), split


@dataclass(frozen=True)
class ImageToSequenceSpec(LayerSpec):
    """From images (channels, height, width) to the sequence of their rows, (height, channels * width)."""

    def build_nn(self, builder: NnBuilder) -> Module:
        return ImageToSequence()

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_recurrent import ImageToSequence

        return ImageToSequence()

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return (shape[1], shape[0] * shape[2]), 0


@dataclass(frozen=True)
class LastPositionSpec(LayerSpec):
    """From (positions, width) to (width,): the last position."""

    def build_nn(self, builder: NnBuilder) -> Module:
        return LastPosition(builder.xp)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_recurrent import LastPosition

        return LastPosition()

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return shape[1:], 0
