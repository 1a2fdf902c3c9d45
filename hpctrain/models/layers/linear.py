"""The record of the fully connected layer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import prod

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.spec import (
    LayerSpec,
    PositionSplit,
    PositionWiseSpec,
    Shape,
    TensorSplit,
)
from hpctrain.nn.features import Features, parameter_parts
from hpctrain.nn.linear import Linear
from hpctrain.nn.module import Module


@dataclass(frozen=True)
class LinearSpec(PositionWiseSpec):
    """Fully connected over the last axis, with a bias.

    On the tensor axis it is split by its outputs if its input is whole, and otherwise by its inputs.

    Attributes:
        own: this rank's parts of the inputs and of the outputs, if it is split.
        gathers: each rank gets all outputs.
    """

    inputs: int
    outputs: int
    own: tuple[Part, Part] | None = None
    gathers: bool = False

    def build_nn(self, builder: NnBuilder) -> Module:
        if self.own:
            from hpctrain.model_parallel.tensor.nn_split_linear import SplitLinear

            return SplitLinear(builder.xp, builder.tensor, *self.own, gathers=self.gathers, dtype=builder.dtype)
        return Linear(builder.xp, self.inputs, self.outputs, builder.dtype)

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        from hpctrain.nn.torch_matmul import Linear

        if self.own:
            from hpctrain.model_parallel.tensor.torch_split_linear import SplitLinear

            return SplitLinear(builder.tensor, *self.own, gathers=self.gathers, dtype=builder.dtype)
        return Linear(self.inputs, self.outputs, dtype=builder.dtype)

    def multiplications(self, shape: Shape) -> float:
        return prod(shape) * self.outputs

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        return (*shape[:-1], self.outputs), prod(shape)

    def parts(self) -> Mapping[str, Parts]:
        return parameter_parts(*self.own, self.gathers) if self.own else {}

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        if split.given:
            return replace(self, own=(split.given, Part.whole(self.outputs))), None
        if outputs := split.part_of(self.outputs):
            own = replace(self, own=(Part.whole(self.inputs), outputs), gathers=split.gathers)
            return own, None if split.gathers else outputs
        if split.axis.positions and split.axis.size > 1:  # only the split layer gathers positions
            raise ModelError(f"linear has fewer outputs than ranks, {self.outputs}: omit parallel.sequence_parallel")
        return self, None

    def split_sequence(self, split: PositionSplit) -> LayerSpec:
        return self
