"""The record of the mixture of experts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import prod

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.spec import (
    LayerSpec,
    Shape,
)
from hpctrain.nn.experts import ExpertAxis, Experts, num_places, shapes_of_perceptrons
from hpctrain.nn.module import Module


@dataclass(frozen=True)
class ExpertsSpec(LayerSpec):
    """Perceptrons of 4 times the width, one of which is selected for each token; see `hpctrain.nn.experts`.

    On the experts axis each rank has its `own` perceptrons, and all have the router.
    """

    width: int
    number: int
    capacity: float
    own: Part | None = None

    def build_nn(self, builder: NnBuilder) -> Module:
        axis = builder.experts if self.own else ExpertAxis()
        return Experts(builder.xp, self.width, self.number, self.capacity, builder.dtype, axis)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_experts import Experts

        return Experts(self.width, self.number, self.capacity, builder.dtype, builder.experts if self.own else None)

    def multiplications(self, shape: Shape) -> float:
        return prod(shape) * (self.number + 8 * self.width)  # the router, and one expert for each token

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        places = self.number * num_places(shape[0], self.number, self.capacity)
        return shape, 9 * prod(shape) + shape[0] * places  # which token is at which place, as a matrix

    def parts(self) -> Mapping[str, Parts]:
        shapes = shapes_of_perceptrons(self.width, self.number).items()
        return {name: (self.own, *map(Part.whole, shape[1:])) for name, shape in shapes if self.own}

    def split_experts(self, axis: ExpertAxis) -> LayerSpec:
        if self.number < axis.size:
            raise ModelError(
                f"parallel.experts={axis.size}: the model has {self.number} experts, but each rank needs at least "
                f"one: use parallel.experts={self.number} or less, or model.experts={axis.size} or more"
            )
        return replace(self, own=Part.of(self.number, axis.size, axis.rank))
