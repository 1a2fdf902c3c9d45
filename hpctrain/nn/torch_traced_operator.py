"""The operators of the tensor axis inside a compiled graph.

A graph names the axis by its number, so equal blocks share one. The compiler may reorder independent sums. Only layers
with equal parts are therefore traced: their ranks compile the same graph, and get the same order.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

import torch

from hpctrain.nn.tensor_axis import Operator, TensorAxis
from hpctrain.torch_support import patches
from hpctrain.torch_support.torch_autograd import inlined, is_transformed, refuse_second_derivative

_NUMBERS = count(1)
_AXES: WeakValueDictionary[int, TensorAxis] = WeakValueDictionary()


def traceable(axis: TensorAxis) -> TensorAxis:
    """The same ranks, with operators that compiled graphs can contain. Simulated ranks get none."""
    if axis.start_sum is None or axis.size == 1:
        return axis
    _define_operator()
    numbered = replace(axis, number=next(_NUMBERS))
    _AXES[numbered.number] = numbered
    return numbered


@inlined
def is_traced(operator: Operator) -> bool:
    """Whether the compiler is tracing, and can put this operator into its graph."""
    return torch.compiler.is_compiling() and operator.traced is not None and not is_transformed()


class TracedOperator(torch.autograd.Function):
    """The two changes that `Operator.traced` names."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, number: int, size: int, change: str, transposed: str) -> torch.Tensor:
        """Apply `change` on the axis with this number and size."""
        ctx.arguments = (number, size, transposed)
        return _traced(x, number, size, change)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        """Apply the transposed change."""
        refuse_second_derivative("a compiled block with divided layers", "do not compile it")
        return _traced(gradient, *ctx.arguments), None, None, None, None


def _traced(x: torch.Tensor, number: int, size: int, change: str) -> torch.Tensor:
    if change == "keep":
        return x.clone()  # a view could not be changed in place; the compiler omits this copy
    return torch.ops.hpctrain.tensor_exchange(x, number, size, change)  # type: ignore[no-any-return]


def _exchange(x: torch.Tensor, number: int, size: int, change: str) -> Any:
    axis = _AXES[number]
    if change == "take":
        return x.chunk(size, -1)[axis.rank].clone(memory_format=torch.contiguous_format)
    return axis.gather(x.detach()) if change == "gather" else axis.sum(x.detach())


def _empty_result(x: torch.Tensor, number: int, size: int, change: str) -> torch.Tensor:
    if change == "sum":
        return x.new_empty(x.shape)
    width = x.shape[-1] * size if change == "gather" else x.shape[-1] // size
    return x.new_empty((*x.shape[:-1], width))


@cache
def _define_operator() -> None:
    patches.define_operator(
        patches.TENSOR_OPERATOR,
        "tensor_exchange(Tensor x, int number, int size, str change) -> Tensor",
        _exchange,
        _empty_result,
    )
