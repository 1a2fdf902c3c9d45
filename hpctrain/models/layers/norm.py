"""The records of norms: to mean 0 and variance 1, followed by a learned scale and shift."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import prod

from hpctrain.layout.parts import Parts
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.spec import (
    LayerSpec,
    PositionSplit,
    PositionWiseSpec,
    RowSplit,
    Shape,
    TensorSplit,
)
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.features import Features
from hpctrain.nn.image_norm import ImageNorm, image_mean
from hpctrain.nn.layer_norm import LayerNorm, SequenceNorm
from hpctrain.nn.module import Module
from hpctrain.nn.tensor_axis import Change, TensorAxis, keep


@dataclass(frozen=True)
class LayerNormSpec(PositionWiseSpec):
    """Of each vector. `sums_gradients`: over the tensor axis, whose ranks have some positions each."""

    width: int
    sums_gradients: bool = False

    def build_nn(self, builder: NnBuilder) -> Module:
        if self.sums_gradients:
            return SequenceNorm(builder.xp, builder.tensor, self.width, builder.dtype)
        return LayerNorm(builder.xp, self.width, builder.dtype)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        import torch

        from hpctrain.nn.torch_transformer import SequenceNorm

        if self.sums_gradients:
            return SequenceNorm(builder.tensor, self.width, builder.dtype)
        return torch.nn.LayerNorm(self.width, dtype=builder.dtype)

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return shape, prod(shape)

    def split_sequence(self, split: PositionSplit) -> LayerSpec:
        return replace(self, sums_gradients=True)


@dataclass(frozen=True)
class ImageNormSpec(LayerSpec):
    """Of each image. If its channels or rows are split, two numbers of each image are summed over the ranks.

    Attributes:
        channels, height: of whole images.
        own: the channels of this rank, if they are split.
        has_some_rows: other ranks have the other rows.
    """

    channels: int
    height: int
    own: Features = None
    has_some_rows: bool = False

    def build_nn(self, builder: NnBuilder) -> Module:
        return ImageNorm(builder.xp, self._num_own, self._mean(builder.tensor, builder.domain), builder.dtype)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        import torch

        if self.own or self.has_some_rows:
            from hpctrain.model_parallel.domain.torch_layers import ImageNorm

            return ImageNorm(self._num_own, self._mean(builder.tensor, builder.domain), builder.dtype)
        return torch.nn.GroupNorm(1, self.channels, dtype=builder.dtype)

    @property
    def _num_own(self) -> int:
        return self.own.size if self.own else self.channels

    def _mean(self, tensor: TensorAxis, domain: DomainAxis) -> Change:
        over_channels, over_rows = tensor.sum if self.own else keep, domain.sum if self.has_some_rows else keep
        return image_mean(self.channels, self.height, lambda x: over_rows(over_channels(x)))

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return shape, prod(shape)

    def parts(self) -> Mapping[str, Parts]:
        return {"weight": (self.own,), "bias": (self.own,)} if self.own else {}

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        return replace(self, own=split.given), split.given

    def split_domain_rows(self, split: RowSplit) -> tuple[LayerSpec, RowSplit]:
        return replace(self, has_some_rows=True), split
