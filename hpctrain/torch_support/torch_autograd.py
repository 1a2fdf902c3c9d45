"""What an `autograd.Function` needs to know for second derivatives, `torch.func` and `torch.compile`.

A function that fuses several operations is only a faster way to the first gradient. Under a transform its caller
computes the same from functions of torch and `apply_operator`, and so does its backward pass if that is differentiated.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import torch
from torch._C._dynamo import eval_frame
from torch._C._functorch import is_legacy_batchedtensor
from torch.autograd import forward_ad

from hpctrain.errors import ModelError

Function = TypeVar("Function", bound=Callable[..., Any])


def is_transformed() -> bool:
    """Whether a transform of `torch.func`, or forward-mode differentiation, is running."""
    return torch._C._are_functorch_transforms_active() or forward_ad._current_level >= 0


def is_ordinary_backward(gradient: torch.Tensor) -> bool:
    """Whether a backward pass only needs numbers: it has no `create_graph`, no `is_grads_batched` and no transform."""
    return not (torch.is_grad_enabled() or is_transformed() or is_legacy_batchedtensor(gradient))


def refuse_second_derivative(layer: str, advice: str) -> None:
    """For the backward pass of a function that has none. Raises ModelError if that pass is to be differentiated.

    torch's `once_differentiable` names no layer, and lets some second derivatives be 0 without an error.
    """
    if torch.is_grad_enabled():
        raise ModelError(f"{layer} has no second derivative, which create_graph=True asks for: {advice}")


def eager(function: Function) -> Function:
    """Exclude a function that communicates, and everything that it calls, from `torch.compile`.

    `torch.compiler.disable` does the same, but loads the compiler in scripts that do not use it, and adds a call.
    """
    return _skipped(function, eval_frame._FrameAction.SKIP)


def eager_frame(function: Function) -> Function:
    """The same only for the function itself: modules that it calls are compiled."""
    return _skipped(function, eval_frame._FrameAction.DEFAULT)


def _skipped(function: Function, of_callees: Any) -> Function:
    strategy = eval_frame._FrameExecStrategy(eval_frame._FrameAction.SKIP, of_callees)
    eval_frame.set_code_exec_strategy(function.__code__, strategy)
    function._torchdynamo_disable = True  # type: ignore[attr-defined]
    return function
