"""Prevents torch's optimizers from loading torch's compiler.

To support torch.compile, steps and some methods of torch's optimizers import the compiler, torch._dynamo, at their
first call, even if nothing is compiled. That takes about as long as importing torch itself, and 72 MB on each rank.

Only jobs do this, because a script may compile its optimizer. An empty module in place of the compiler would break a
model that is compiled later.
"""

from __future__ import annotations

import sys
from typing import Any

import torch

from hpctrain.torch_support import patches


def leave_compiler_unloaded() -> None:
    """Remove this support from the optimizers of this process. If the compiler is already loaded, nothing changes.

    It is for processes in which only this package calls optimizers, and must be called before the first one is created:
    code that compiles calls of optimizers needs this support. Models may still be compiled. If a version of torch has
    another structure, its compiler is loaded as usual.
    """
    if "torch._dynamo" in sys.modules:
        return
    for patch, wrap in ((patches.UNCOMPILED_METHODS, _plain_method), (patches.UNCOMPILED_STEPS, _plain_step)):
        patches.replace(patch, *[wrap] * len(patch.targets))


def _plain_method(method: Any) -> Any:
    inner = getattr(method, "__wrapped__", None)
    if inner is not None:  # torch._disable_dynamo finds the function to call there
        inner.__dict__.setdefault("__dynamo_disable", inner)
    return method


def _plain_step(step: Any) -> Any:
    if step.__code__.co_name == "_use_grad":  # torch's wrapper, which disables gradients and breaks graphs
        return torch.no_grad()(step.__wrapped__)
    return step
