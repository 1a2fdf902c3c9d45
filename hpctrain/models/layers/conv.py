"""The record of the convolution."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import prod

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.models.layers.spec import (
    LayerSpec,
    RowSplit,
    Shape,
    TensorSplit,
)
from hpctrain.nn.conv import Conv2d
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.features import Features, parameter_parts
from hpctrain.nn.module import Module


@dataclass(frozen=True)
class ConvSpec(LayerSpec):
    """A convolution whose output has the size of its input; `kernel_size` is odd.

    On the tensor axis it is split by its input channels if these are split. Otherwise it is split by its output
    channels, if a later layer makes them whole again. On the domain axis it needs some rows of both neighbours.

    Attributes:
        own: this rank's parts of the input and of the output channels, if they are split.
        has_halo: other ranks have the rows above and below.
    """

    inputs: int
    outputs: int
    kernel_size: int
    own: tuple[Part, Part] | None = None
    has_halo: bool = False

    def build_nn(self, builder: NnBuilder) -> Module:
        xp, dtype, kernel, bias = builder.xp, builder.dtype, self.kernel_size, self.own is None
        inputs, outputs = (part.size for part in self.own) if self.own else (self.inputs, self.outputs)
        if self.has_halo:
            from hpctrain.model_parallel.domain.nn_layers import DomainConv2d

            conv: Module = DomainConv2d(xp, builder.domain, inputs, outputs, kernel, dtype, bias=bias)
        else:
            conv = Conv2d(xp, inputs, outputs, kernel, padding=kernel // 2, dtype=dtype, bias=bias)
        if self.own:
            from hpctrain.model_parallel.tensor.nn_split_conv import SplitConv2d

            return SplitConv2d(xp, builder.tensor, *self.own, conv, dtype)
        return conv

    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        import torch

        kernel, domain = self.kernel_size, builder.domain if self.has_halo else DomainAxis()
        if self.own:
            from hpctrain.model_parallel.tensor.torch_split_conv import SplitConv2d

            return SplitConv2d(builder.tensor, domain, *self.own, kernel, builder.dtype)
        if self.has_halo:
            from hpctrain.model_parallel.domain.torch_layers import DomainConv2d

            return DomainConv2d(domain, self.inputs, self.outputs, kernel, builder.dtype)
        return torch.nn.Conv2d(self.inputs, self.outputs, kernel, padding=kernel // 2, dtype=builder.dtype)

    def multiplications(self, shape: Shape) -> float:
        return prod(shape) * self.outputs * self.kernel_size**2

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        copies = 1 if is_torch else self.kernel_size**2  # `nn.conv` keeps at most every window
        return (self.outputs, *shape[1:]), copies * prod(shape)

    def parts(self) -> Mapping[str, Parts]:
        if not self.own:
            return {}
        parts, kernel = parameter_parts(*self.own, gathers=False), Part.whole(self.kernel_size)
        return {**parts, "weight": (*parts["weight"], kernel, kernel)}

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        if split.given:
            return replace(self, own=(split.given, Part.whole(self.outputs))), None
        if (outputs := split.part_of(self.outputs)) and split.becomes_whole(outputs):
            return replace(self, own=(Part.whole(self.inputs), outputs)), outputs
        return self, None

    def split_domain_rows(self, split: RowSplit) -> tuple[LayerSpec, RowSplit]:
        kernel, fewest = self.kernel_size, min(map(len, split.rows))
        if fewest < kernel // 2:
            raise ModelError(
                f"parallel.domain={split.size}: a kernel of {kernel} by {kernel} needs {kernel // 2} rows of the "
                f"previous rank, which only has {fewest}: use fewer ranks, or a smaller model.kernel_size"
            )
        return replace(self, has_halo=kernel > 1), split
