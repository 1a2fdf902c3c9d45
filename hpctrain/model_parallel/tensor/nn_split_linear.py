"""A fully connected layer that is divided among the ranks of the tensor axis."""

from __future__ import annotations

from hpctrain.layout.parts import Part
from hpctrain.nn.linear import Linear
from hpctrain.nn.module import Array, ArrayModule, Module, Parameter, Saved
from hpctrain.nn.tensor_axis import Operator, TensorAxis


class SplitLinear(Module):
    """`x @ weight.T + bias` over the last axis, with a weight that is divided by its outputs or by its inputs.

    Args:
        xp: numpy or cupy.
        axis: the ranks.
        inputs, outputs: the features of this rank; one of the two has all features.
        gathers: outputs are whole on every rank.
        dtype: of the weights, which are initially 0.
        weight, bias: those of another layer, to be shared. There may be no bias then.
    """

    def __init__(
        self,
        xp: ArrayModule,
        axis: TensorAxis,
        inputs: Part,
        outputs: Part,
        *,
        gathers: bool,
        dtype: str = "float32",
        weight: Parameter | None = None,
        bias: Parameter | None = None,
    ) -> None:
        super().__init__()
        self._before, self._after = axis.around_linear(inputs, outputs, gathers)
        self._of_bias = axis.of_weight if outputs.is_whole else Operator()
        self._product = Linear(xp, inputs.size, outputs.size, dtype, bias=False)
        self._product.weight = weight or self._product.weight
        num_biases = outputs.length if gathers else outputs.size
        self.bias = bias if weight else Parameter.zeros(xp, (num_biases,), dtype)

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, ..., inputs) to (n, ..., outputs), with this rank's numbers of them."""
        product, _ = self._product._forward(self._before.forward(x))
        output = self._after.forward(product)
        return output if self.bias is None else output + self.bias.value, x

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        inputs = self._before.forward(saved)  # gathered again instead of kept
        flat = inputs.reshape(-1, inputs.shape[-1])
        input_gradient, kept = self._product._backward_input(self._after.backward(gradient), flat)
        if input_gradient is not None:
            input_gradient = self._before.backward(input_gradient)
        return input_gradient, (gradient, kept)

    def _backward_weight(self, kept: Saved) -> None:
        gradient, of_product = kept
        self._product._backward_weight(of_product)
        if self.bias is not None:
            self.bias.gradient += self._of_bias.backward(gradient.reshape(-1, gradient.shape[-1]).sum(axis=0))

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """This rank's part of the weight, and the bias of its outputs."""
        return [*self._product.named_parameters(), *([("bias", self.bias)] if self.bias is not None else [])]

    def skip_input_gradient(self) -> None:
        """Also skips its sum over ranks."""
        super().skip_input_gradient()
        self._product.skip_input_gradient()
