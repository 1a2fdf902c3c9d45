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

_KEPT_OUT = ("add_param_group", "zero_grad", "state_dict", "load_state_dict")
_KINDS = (torch.optim.SGD, torch.optim.Adagrad, torch.optim.RMSprop, torch.optim.Adam)  # AdamW uses the step of Adam


def leave_compiler_unloaded() -> None:
    """Remove this support from the optimizers of this process. If the compiler is already loaded, nothing changes.

    It is for processes in which only this package calls optimizers, and must be called before the first one is created:
    code that compiles calls of optimizers needs this support. Models may still be compiled. If a version of torch has
    another structure, its compiler is loaded as usual.
    """
    if "torch._dynamo" in sys.modules:
        return
    for name in _KEPT_OUT:
        method = getattr(getattr(torch.optim.Optimizer, name), "__wrapped__", None)
        if method is not None:  # torch._disable_dynamo finds the function to call there
            method.__dict__.setdefault("__dynamo_disable", method)
    for kind in _KINDS:
        step: Any = kind.step
        if step.__code__.co_name == "_use_grad":  # torch's wrapper, which disables gradients and breaks graphs
            kind.step = torch.no_grad()(step.__wrapped__)  # type: ignore[method-assign]
