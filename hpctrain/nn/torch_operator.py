"""Communication between layers as operations of autograd: an `Operator` forward, its transpose backward."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch
from torch.overrides import handle_torch_function, has_torch_function_unary

from hpctrain.nn.tensor_axis import Operator, TensorAxis, keep
from hpctrain.nn.torch_traced_operator import TracedOperator, is_traced
from hpctrain.torch_support import internals
from hpctrain.torch_support.torch_autograd import eager, inlined, is_ordinary_backward, is_transformed

_DEEPEST_LEVEL = 63  # of nested calls of torch's older vmap


def torch_axis(axis: TensorAxis) -> TensorAxis:
    """The same ranks, for torch layers: autograd may still need a summed array, so the sum is not computed in place."""
    if start := axis.start_sum:
        return replace(axis, sum=lambda x: start(x)())
    return replace(axis, sum=lambda x: axis.sum(x.clone(memory_format=torch.contiguous_format)))


@inlined
def apply_operator(operator: Operator, x: torch.Tensor) -> torch.Tensor:
    """Apply `operator` to an activation, and its transpose to the gradient in the backward pass.

    It has derivatives of any order, in both directions, and works under `vmap`. The result may be changed in place. A
    `TorchFunctionMode`, such as that of the domain axis, sees it as one function.
    """
    if operator.forward is keep and operator.backward is keep:
        return x
    if operator.traced and is_traced(operator):
        axis, change, transposed = operator.traced
        return TracedOperator.apply(x, axis.number, axis.size, change, transposed)  # type: ignore[no-any-return,no-untyped-call,unused-ignore]
    return _apply_eagerly(operator, x)


@eager
def _apply_eagerly(operator: Operator, x: torch.Tensor) -> torch.Tensor:
    if has_torch_function_unary(x):
        return handle_torch_function(apply_operator, (x,), operator, x)
    if internals.is_legacy_batchedtensor(x):
        return _apply_to_batched_gradients(operator, x)
    function = _Transformable if is_transformed() else _Operated
    return function.apply(x, operator)  # type: ignore[no-any-return,no-untyped-call,unused-ignore]


class _Operated(torch.autograd.Function):
    """An operator and its transpose."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, operator: Operator) -> torch.Tensor:
        ctx.operator = operator
        result: torch.Tensor = operator.forward(x.detach())
        return result.detach()  # autograd forbids changing a view in place

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        return apply_transposed(ctx.operator, gradient), None


def apply_transposed(operator: Operator, gradient: torch.Tensor) -> torch.Tensor:
    """The gradient before `operator`, in a backward pass, which may be differentiated again."""
    if is_ordinary_backward(gradient):
        return operator.backward(gradient)  # type: ignore[no-any-return]
    return apply_operator(operator.transposed, gradient)


class _Transformable(torch.autograd.Function):
    """The same in the form that `torch.func` needs, for which torch inspects the signature in each call."""

    @staticmethod
    def forward(x: torch.Tensor, operator: Operator) -> torch.Tensor:
        result: torch.Tensor = operator.forward(x.detach())
        return result.clone()  # its tangent is in other memory than that of `x`

    @staticmethod
    def setup_context(ctx: Any, inputs: tuple[torch.Tensor, Operator], output: torch.Tensor) -> None:
        _, ctx.operator = inputs

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        return apply_transposed(ctx.operator, gradient), None

    @staticmethod
    def jvp(ctx: Any, tangent: torch.Tensor, _: None) -> torch.Tensor:
        return apply_operator(ctx.operator, tangent)

    @staticmethod
    def vmap(_: Any, dims: tuple[int, None], x: torch.Tensor, operator: Operator) -> tuple[torch.Tensor, int]:
        return _apply_to_each(operator, x.movedim(dims[0], 0)), 0


def _apply_to_each(operator: Operator, stack: torch.Tensor) -> torch.Tensor:
    if operator.takes_stacks:
        return apply_operator(operator, stack)
    return torch.stack([apply_operator(operator, x) for x in stack])


def _apply_to_batched_gradients(operator: Operator, x: torch.Tensor) -> torch.Tensor:
    """`is_grads_batched` and `vectorize` of `torch.autograd` use an older `vmap`, which has no rules for functions."""
    # torch counts the levels for each thread, and the backward pass of a GPU has its own: so ask the tensor. For a
    # level that it lacks, the stack gets the given length of 0.
    for level in range(_DEEPEST_LEVEL, 0, -1):
        stack = internals.remove_batch_dim(x, level, 0, 0)
        if len(stack):
            break
    return internals.add_batch_dim(_apply_to_each(operator, stack), 0, level)  # type: ignore[no-any-return]
