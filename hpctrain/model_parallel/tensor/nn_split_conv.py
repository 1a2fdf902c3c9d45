"""A convolution whose channels are divided among the ranks of the tensor axis."""

from __future__ import annotations

from typing import Any

from hpctrain.layout.parts import Part
from hpctrain.nn.module import Array, ArrayModule, Module, Parameter, Saved
from hpctrain.nn.tensor_axis import Change, TensorAxis


class SplitConv2d(Module):
    """A convolution whose kernels are divided by output or by input channels.

    Args:
        xp: numpy or cupy.
        axis: the ranks.
        inputs, outputs: the channels of this rank; one of the two has all channels.
        product: a convolution with these numbers of channels, without a bias.
        dtype: of weights and images.
    """

    def __init__(
        self, xp: ArrayModule, axis: TensorAxis, inputs: Part, outputs: Part, product: Any, dtype: str = "float32"
    ) -> None:
        super().__init__()
        self._before, self._after = axis.around_linear(inputs, outputs, gathers=False)
        self._product = product
        self.bias = Parameter.zeros(xp, (outputs.size,), dtype)

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From images (n, inputs, H, W) to (n, outputs, H', W'), as for the whole convolution."""
        product, saved = self._product._forward(x)
        output = _where_it_lies(self._after.forward, product)
        output += self.bias.value[:, None, None]
        return output, saved

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        input_gradient, kept = self._product._backward_input(gradient, saved)
        if input_gradient is not None:
            input_gradient = _where_it_lies(self._before.backward, input_gradient)
        return input_gradient, (gradient, kept)

    def _backward_weight(self, kept: Saved) -> None:
        gradient, of_product = kept
        self._product._backward_weight(of_product)
        self.bias.gradient += gradient.sum(axis=(0, 2, 3))

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """This rank's part of the weight, and the bias of its output channels."""
        return [*self._product.named_parameters(), ("bias", self.bias)]

    def skip_input_gradient(self) -> None:
        """Also skips its sum over ranks."""
        super().skip_input_gradient()
        self._product.skip_input_gradient()


def _where_it_lies(change: Change, images: Array) -> Array:
    """Process images in their memory order, in which samples are last (see conv.py)."""
    return change(images.transpose(1, 2, 3, 0)).transpose(3, 0, 1, 2)
