"""Layers of transformers that torch.nn lacks: those of `hpctrain.nn` with the same names, in torch.

Imported only if torch is used.
"""

from __future__ import annotations

from typing import Any

import torch

from hpctrain.nn.activation import GELU_CUBIC, GELU_SLOPE
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_operator import apply_operator
from hpctrain.torch_support.torch_autograd import is_transformed, refuse_second_derivative


class Positions(torch.nn.Module):
    """Adds a learned vector to each of at most `length` positions. The weights are not initialised."""

    def __init__(self, length: int, width: int, dtype: torch.dtype, *, first: int = 0) -> None:
        """`first`: see `hpctrain.nn.embedding`."""
        super().__init__()
        self._first = first
        self.weight = torch.nn.Parameter(torch.empty(length, width, dtype=dtype))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """(n, positions, width), of at most `length` positions and of the dtype of the weights."""
        return x + self.weight[self._first : self._first + x.shape[1]]


def mark_tables(model: torch.nn.Module) -> None:
    """Mark parameters that are lookup tables with `is_table`, like those of `nn.module.Parameter`."""
    for module in model.modules():
        if isinstance(module, (torch.nn.Embedding, torch.nn.EmbeddingBag, Positions)):
            module.weight.is_table = True  # type: ignore[attr-defined]


class GELU(torch.nn.GELU):
    """torch's GELU with the tanh approximation, in half its time on a CPU.

    (1 + tanh(u)) / 2 is sigmoid(2 u), which takes torch less than half as long.
    """

    def __init__(self) -> None:
        super().__init__("tanh")

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Any shape."""
        if input.is_cuda or input.itemsize == 2:  # torch has one kernel for these, which computes in 32 bits
            return super().forward(input)
        if is_transformed() or (input.requires_grad and not self.training):  # derivatives of a trained model
            return super().forward(input)
        return _GELU.apply(input)  # type: ignore[no-any-return,no-untyped-call,unused-ignore]


class _GELU(torch.autograd.Function):
    """The derivative is computed in the forward pass, while its terms exist, and kept instead of the input: one array
    each.
    """

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor) -> torch.Tensor:
        slope = torch.tensor(2 * GELU_SLOPE, dtype=x.dtype)
        factor = torch.addcmul(slope, x, x, value=2 * GELU_SLOPE * GELU_CUBIC)  # 2 u / x
        share = (factor * x).sigmoid_()
        output = x * share
        if ctx.needs_input_grad[0]:
            factor -= 2 / 3 * slope  # a third of the derivative of 2 u
            factor *= torch.addcmul(output, output, share, value=-1)
            ctx.save_for_backward(share.add_(factor, alpha=3))
        return output

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> torch.Tensor:
        refuse_second_derivative("in training mode, the GELU of built-in models", "call model.eval() first")
        (slope,) = ctx.saved_tensors
        return gradient * slope  # type: ignore[no-any-return]


class SequenceNorm(torch.nn.LayerNorm):
    """The class of this name in `hpctrain.nn.layer_norm`."""

    def __init__(self, axis: TensorAxis, width: int, dtype: torch.dtype) -> None:
        super().__init__(width, dtype=dtype)
        self._of_weight = axis.of_weight

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Any shape (..., width)."""
        weight, bias = apply_operator(self._of_weight, torch.stack([self.weight, self.bias]))
        return torch.nn.functional.layer_norm(input, self.normalized_shape, weight, bias, self.eps)


class CausalAttention(torch.nn.Module):
    """Each position attends to itself and to earlier ones, with `heads` heads. No weights."""

    def __init__(self, heads: int, kv_heads: int = 0) -> None:
        """`kv_heads`: number of heads of keys and values, a divisor of `heads`; 0: the same number."""
        super().__init__()
        self.heads, self.kv_heads = heads, kv_heads or heads

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """From (n, positions, features) to (n, positions, heads * width of a head), of its dtype.

        Features are those of all heads of queries, then of keys, then of values.
        """
        shared = self.kv_heads
        numbers = self.heads, shared, shared
        heads = x.view(*x.shape[:2], sum(numbers), x.shape[2] // sum(numbers))
        query, *others = (its.transpose(1, 2) for its in heads.split_with_sizes(numbers, 2))
        each = -1, -1, self.heads // shared, -1, -1  # each for several queries
        key, value = (its.unsqueeze(2).expand(each).flatten(1, 2) for its in others)
        mixed = torch.nn.functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        return mixed.transpose(1, 2).flatten(2)


class Residual(torch.nn.Sequential):
    """x + branch(x); layers and their names are those of the branch."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Any shape and dtype that the branch does not change."""
        branch = x
        for layer in self:
            branch = layer(branch)
        return x + branch


class SideBySide(torch.nn.Sequential):
    """The concatenated features of several layers with the same input."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """From (n, ...) to (n, ..., features of all)."""
        return torch.cat([layer(x) for layer in self], -1)


class Beside(torch.nn.Sequential):
    """The channels of x, then those of branch(x); layers and their names are those of the branch."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """From (n, channels, height, width) to the same images with more channels."""
        branch = x
        for layer in self:
            branch = layer(branch)
        return torch.cat([x, branch], 1)
