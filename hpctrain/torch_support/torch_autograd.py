"""What an `autograd.Function` needs to know for second derivatives, `torch.func` and `torch.compile`.

A function that fuses several operations is only a faster way to the first gradient. Under a transform its caller
computes the same from functions of torch and `apply_operator`, and so does its backward pass if that is differentiated.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import torch

from hpctrain.errors import ModelError
from hpctrain.torch_support import internals

Function = TypeVar("Function", bound=Callable[..., Any])

PROFILED_MATMUL = "numpy.matmul "
"""The name of NumPy's products in a profile of torch, before their sizes."""

PROFILED_ATTENTION = "hpctrain::attention "
"""The name of the attention of a row in a profile, before the multiplications of its forward and backward pass."""


def is_transformed() -> bool:
    """Whether a transform of `torch.func`, or forward-mode differentiation, is running."""
    return internals.are_transforms_active() or internals.forward_ad._current_level >= 0  # type: ignore[no-any-return]


def refuses_saving_hooks(error: Exception | None) -> bool:
    """Whether it comes from a transform of `torch.func` that cannot run inside `saved_tensors_hooks`."""
    return "saved tensor hooks" in str(error)


def is_ordinary_backward(gradient: torch.Tensor) -> bool:
    """Whether a backward pass only needs numbers: it has no `create_graph`, no `is_grads_batched` and no transform."""
    return not (torch.is_grad_enabled() or is_transformed() or internals.is_legacy_batchedtensor(gradient))


def refuse_second_derivative(layer: str, advice: str) -> None:
    """For the backward pass of a function that has none. Raises ModelError if that pass is to be differentiated.

    torch's `once_differentiable` names no layer, and lets some second derivatives be 0 without an error.
    """
    if torch.is_grad_enabled():
        raise ModelError(f"{layer} has no second derivative, which create_graph=True asks for: {advice}")


def forget_graphs(parameter: torch.Tensor) -> None:
    """Call it when the shape has changed: a graph that is still alive would make backward passes expect the old one.

    All graphs share the node that adds to `parameter.grad`. torch drops that node only for another dtype or device.
    """
    if parameter.requires_grad:
        values = parameter.data
        parameter.data = values.new_empty(0, dtype=torch.float32 if values.dtype == torch.float64 else torch.float64)
        parameter.data = values


def eager(function: Function) -> Function:
    """Exclude a function that communicates, and everything that it calls, from `torch.compile`.

    `torch.compiler.disable` does the same, but loads the compiler in scripts that do not use it, and adds a call.
    """
    return _skipped(function, with_callees=True)


def eager_frame(function: Function) -> Function:
    """The same only for the function itself: modules that it calls are compiled."""
    return _skipped(function, with_callees=False)


def inlined(function: Function) -> Function:
    """Like `eager_frame`, but the function is traced if its caller is."""
    skipped = eager_frame(function)
    if skipped is function:
        del function._torchdynamo_disable  # type: ignore[attr-defined]
    return skipped


def skip_frames(function: Callable[..., Any], *, with_callees: bool) -> None:
    """Let the compiler begin no graph in this function."""
    actions = internals.FrameAction
    strategy = internals.FrameExecStrategy(actions.SKIP, actions.SKIP if with_callees else actions.DEFAULT)
    internals.set_code_exec_strategy(function.__code__, strategy)


def _skipped(function: Function, *, with_callees: bool) -> Function:
    for name in ("FrameAction", "FrameExecStrategy", "set_code_exec_strategy"):
        if not internals.has(name):
            internals.note_missing(name)
            disabled: Function = torch.compiler.disable(function, recursive=with_callees)  # type: ignore[no-untyped-call]
            return disabled
    skip_frames(function, with_callees=with_callees)
    function._torchdynamo_disable = True  # type: ignore[attr-defined]
    return function


def clear_gradients(optimizer: torch.optim.Optimizer) -> None:
    """`zero_grad()` without torch's wrappers for the profiler and the compiler, which take most of its time."""
    if getattr(optimizer.zero_grad, "__func__", None) is not torch.optim.Optimizer.zero_grad:
        optimizer.zero_grad()
        return
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None:
                parameter.grad = None
