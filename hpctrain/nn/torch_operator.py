"""Communication between layers as operations of autograd: an `Operator` forward, its transpose backward."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from torch.overrides import handle_torch_function, has_torch_function_unary

from hpctrain.nn.tensor_axis import Operator, TensorAxis


def torch_axis(axis: TensorAxis) -> TensorAxis:
    """The same ranks, for torch layers: autograd may still need a summed array, so the sum is not computed in place."""
    if start := axis.start_sum:
        return replace(axis, sum=lambda x: start(x)())
    return replace(axis, sum=lambda x: axis.sum(x.clone(memory_format=torch.contiguous_format)))


class _Operated(torch.autograd.Function):
    """An operator and its transpose."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, operator: Operator) -> torch.Tensor:
        ctx.operator = operator
        result: torch.Tensor = operator.forward(x.detach())
        return result

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        return ctx.operator.backward(gradient), None


def apply_operator(operator: Operator, x: torch.Tensor) -> torch.Tensor:
    """Apply `operator` to an activation, and its transpose to the gradient in the backward pass.

    A `TorchFunctionMode`, such as that of the domain axis, sees it as one function.
    """
    if operator == Operator():
        return x
    if has_torch_function_unary(x):
        return handle_torch_function(apply_operator, (x,), operator, x)
    return _Operated.apply(x, operator)  # type: ignore[no-any-return,no-untyped-call]
