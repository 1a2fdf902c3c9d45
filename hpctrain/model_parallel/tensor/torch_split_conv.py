"""`hpctrain.model_parallel.tensor.nn_split_conv`, in torch. Imported only if torch is used."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from hpctrain.layout.parts import Part
from hpctrain.model_parallel.domain.torch_layers import DomainConv2d
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.tensor_axis import Operator, TensorAxis
from hpctrain.nn.torch_operator import apply_operator


class SplitConv2d(DomainConv2d):
    """A convolution of which each rank of the tensor axis has some channels."""

    def __init__(
        self, axis: TensorAxis, domain: DomainAxis, inputs: Part, outputs: Part, kernel_size: int, dtype: torch.dtype
    ) -> None:
        """`inputs` and `outputs`: the channels of this rank; one of the two has all."""
        super().__init__(domain, inputs.size, outputs.size, kernel_size, dtype)
        self._before, self._after = axis.around_linear(inputs, outputs, gathers=False)
        self._sums = not inputs.is_whole

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """From images (n, inputs, rows, width) to (n, outputs, rows, width)."""
        if not self._sums:
            return self._conv_forward(apply_operator(self._before, input), self.weight, self.bias)
        assert self.bias is not None
        return apply_operator(self._after, self._conv_forward(input, self.weight, None)) + self.bias[:, None, None]


def share_channels(layer: Any, axis: TensorAxis, inputs: Part, outputs: Part, *, gathers: bool) -> Callable[[], None]:
    """Make an ordinary convolution, whose parameters are already those of this rank, compute its part of the whole.

    `inputs` and `outputs`: its channels; `gathers`: outputs are whole on each rank. Returns a function that undoes
    this.
    """
    before, after = axis.around_linear(inputs, outputs, gathers)
    layer.forward = partial(_convolve, layer, before, after, gathers)  # a copy of a closure would use this layer
    return partial(delattr, layer, "forward")


def _convolve(layer: Any, before: Operator, after: Operator, gathers: bool, input: torch.Tensor) -> torch.Tensor:
    dim = 1 - layer.weight.dim()  # of channels
    output = layer._conv_forward(apply_operator(before, input), layer.weight, None)
    if gathers:  # the last dim
        output = apply_operator(after, output.movedim(dim, -1)).movedim(-1, dim).contiguous()
    else:
        output = apply_operator(after, output)
    return output if layer.bias is None else output + layer.bias.to(output.dtype).view(-1, *[1] * (-dim - 1))
