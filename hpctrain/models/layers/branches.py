"""The records of layers that consist of other layers, by name."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Self

from hpctrain.layout.parts import Parts
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.linear import LinearSpec
from hpctrain.models.layers.spec import (
    LayerSpec,
    PositionSplit,
    RowSplit,
    Shape,
    TensorSplit,
    multiplications_of,
    split_features,
    split_rows,
)
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.features import Features, require_features, require_gathered
from hpctrain.nn.module import Module
from hpctrain.nn.residual import Beside, Residual
from hpctrain.nn.sequential import Sequential


def parts_by_name(layers: Mapping[str, LayerSpec]) -> dict[str, Parts]:
    """The `parts` of all these layers, named "<layer>.<parameter>"."""
    return {f"{name}.{inner}": parts for name, layer in layers.items() for inner, parts in layer.parts().items()}


@dataclass(frozen=True)
class BranchSpec(LayerSpec):
    """Consecutive layers whose output is combined with their input. Both must be whole on the tensor axis."""

    branch: Mapping[str, LayerSpec]

    def _with(self, layers: Sequence[LayerSpec]) -> Self:
        return replace(self, branch=dict(zip(self.branch, layers, strict=True)))

    def multiplications(self, shape: Shape) -> float:
        return multiplications_of(self.branch.values(), shape)

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        total = 0
        for layer in self.branch.values():
            shape, saved = layer.size(shape, is_torch)
            total += saved
        return shape, total

    def parts(self) -> Mapping[str, Parts]:
        return parts_by_name(self.branch)

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        require_features(self.kind, split.given, None)
        layers, output = split_features([*self.branch.values()], split.axis, split.shape)
        require_gathered(layers[-1].kind, output)
        return self._with(layers), None

    def split_domain_rows(self, split: RowSplit) -> tuple[LayerSpec, RowSplit]:
        layers, _ = split_rows([*self.branch.values()], split)
        return self._with(layers), split

    def split_experts(self, axis: ExpertAxis) -> LayerSpec:
        return self._with([layer.split_experts(axis) for layer in self.branch.values()])

    def row_strides(self) -> Sequence[Fraction]:
        return [stride for layer in self.branch.values() for stride in layer.row_strides()]


class ResidualSpec(BranchSpec):
    """x + branch(x)."""

    def build_nn(self, builder: NnBuilder) -> Module:
        return Residual(builder.create_each(self.branch))

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_transformer import Residual

        return Residual(builder.create_each(self.branch))

    def split_sequence(self, split: PositionSplit) -> LayerSpec:
        return self._with([layer.split_sequence(split) for layer in self.branch.values()])

    def split_domain_positions(self, split: PositionSplit) -> LayerSpec:
        return self._with([layer.split_domain_positions(split) for layer in self.branch.values()])


class BesideSpec(BranchSpec):
    """The channels of x, then those of branch(x)."""

    def build_nn(self, builder: NnBuilder) -> Module:
        return Beside(builder.xp, builder.create_each(self.branch))

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_transformer import Beside

        return Beside(builder.create_each(self.branch))

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        inner, saved = super().size(shape, is_torch)
        return (shape[0] + inner[0], *shape[1:]), saved


@dataclass(frozen=True)
class AdversarialSpec(LayerSpec):
    """The generator, the discriminator and the classifier of a GAN, in this order; see `hpctrain.nn.adversarial`."""

    models: Sequence[Mapping[str, LayerSpec]]
    num_classes: int

    def build_nn(self, builder: NnBuilder) -> Module:
        from hpctrain.nn.adversarial import Adversarial

        generator, discriminator, classifier = map(Sequential, map(builder.create_each, self.models))
        return Adversarial(builder.xp, generator, discriminator, classifier, self.num_classes)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        import torch

        from hpctrain.nn.torch_adversarial import Adversarial

        generator, discriminator, classifier = (torch.nn.Sequential(builder.create_each(one)) for one in self.models)
        return Adversarial(generator, discriminator, classifier, self.num_classes)

    def multiplications(self, shape: Shape) -> float:
        return float("nan")  # its models make several passes, some without gradients

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        saved = sum(layer.inputs for model in self.models for layer in model.values() if isinstance(layer, LinearSpec))
        return (3 + 2 * self.num_classes,), saved
