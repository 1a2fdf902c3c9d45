"""The fully connected layer."""

from __future__ import annotations

from hpctrain.arrays.long_sums import sum_over
from hpctrain.errors import ModelError
from hpctrain.nn.module import Array, ArrayModule, Module, Parameter, Saved


class Linear(Module):
    """A fully connected layer, like torch.nn.Linear: `x @ weight.T + bias`.

    It turns the shape (n, ..., in_features) into (n, ..., out_features). The weights are 0 until you call
    `nn.initialize`.

    Args:
        xp: the module `numpy` or `cupy`.
        in_features: the length of the last axis of the input.
        out_features: the length of the last axis of the output.
        dtype: the dtype of the weights, such as "float32" or "float64".
        bias: whether the layer has a bias.

    Example:
        layer = hpctrain.nn.Linear(np, 4, 2)
        hpctrain.nn.initialize(layer, seed=0)
        assert layer.forward(np.ones((5, 4), "float32")).shape == (5, 2)
    """

    def __init__(
        self, xp: ArrayModule, in_features: int, out_features: int, dtype: str = "float32", *, bias: bool = True
    ) -> None:
        super().__init__()
        self.weight = Parameter.zeros(xp, (out_features, in_features), dtype)
        self.bias = Parameter.zeros(xp, (out_features,), dtype) if bias else None

    def _forward(self, x: Array) -> tuple[Array, Saved]:
        """From (n, ..., in_features) to (n, ..., out_features)."""
        out_features, in_features = self.weight.value.shape
        if x.shape[-1:] != (in_features,):
            raise ModelError(
                f"a Linear layer from {in_features} to {out_features} features got inputs of shape {x.shape}: their "
                f"last axis must have {in_features}; for images, put a Flatten() before it"
            )
        flat = x.reshape(-1, in_features)
        output = flat @ self.weight.value.T
        if self.bias is not None:
            output += self.bias.value
        return output.reshape(*x.shape[:-1], out_features), flat

    def _backward_input(self, gradient: Array, saved: Saved) -> tuple[Array | None, Saved]:
        shape, rows = gradient.shape, gradient.reshape(-1, gradient.shape[-1])
        kept = rows, saved
        if not self.needs_input_gradient:
            return None, kept
        if saved.flags.c_contiguous:
            return (rows @ self.weight.value).reshape(*shape[:-1], saved.shape[1]), kept
        # Samples are the last axis in the memory of the input (see conv.py). Its gradient has the same order, so that
        # the layers below access memory sequentially.
        return (self.weight.value.T @ rows.T).T.reshape(*shape[:-1], saved.shape[1]), kept

    def _backward_weight(self, kept: Saved) -> None:
        rows, inputs = kept
        self.weight.gradient += rows.T @ inputs
        if self.bias is not None:
            self.bias.gradient += sum_over(rows, (0,))

    def named_parameters(self) -> list[tuple[str, Parameter]]:
        """The weight (out_features, in_features) and the bias (out_features,), if there is one."""
        return [("weight", self.weight), *([("bias", self.bias)] if self.bias is not None else [])]
