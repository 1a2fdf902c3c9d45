"""The records of dropout and noise. Their random numbers are keyed by `name`, which is unique in a model."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import prod

from hpctrain.layout.parts import Part
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.spec import (
    LayerSpec,
    PositionSplit,
    TensorSplit,
)
from hpctrain.nn.dropout import Dropout, MaskingNoise, Noise
from hpctrain.nn.features import Features
from hpctrain.nn.module import Module
from hpctrain.nn.tensor_axis import keep


@dataclass(frozen=True)
class DropoutSpec(LayerSpec):
    """Dropout. For some features or positions, the `own` elements of each sample, it drops the same as for all."""

    p: float
    name: str
    own: Part | None = None

    def build_nn(self, builder: NnBuilder) -> Module:
        number = self.own.number if self.own else keep
        return Dropout(builder.xp, self.p, seed=builder.seed, name=self.name, number=number)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_dropout import KeyedDropout

        return KeyedDropout(self.p, seed=builder.seed, name=self.name, number=self.own.number if self.own else keep)

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        if self.own:  # elements are numbered for some positions or for some features, not for both
            return super().split_tensor(split)
        own = split.given.spread(prod(split.shape)) if split.given and split.is_image else split.given
        return replace(self, own=own), split.given

    def split_sequence(self, split: PositionSplit) -> LayerSpec:
        return replace(self, own=split.part.spread(split.part.length * split.width))

    def split_domain_positions(self, split: PositionSplit) -> LayerSpec:
        return self.split_sequence(split)


@dataclass(frozen=True)
class MaskingNoiseSpec(LayerSpec):
    """Sets the fraction `p` of the numbers to 0, in training and in predictions."""

    p: float
    name: str

    def build_nn(self, builder: NnBuilder) -> Module:
        return MaskingNoise(builder.xp, self.p, seed=builder.seed, name=self.name)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_dropout import MaskingNoise

        return MaskingNoise(self.p, seed=builder.seed, name=self.name)


@dataclass(frozen=True)
class NoiseSpec(LayerSpec):
    """Inserts `length` random numbers from -1 to 1 before the features of each sample."""

    length: int
    name: str

    def build_nn(self, builder: NnBuilder) -> Module:
        return Noise(builder.xp, self.length, seed=builder.seed, name=self.name)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_dropout import Noise

        return Noise(self.length, seed=builder.seed, name=self.name)
