"""A compiled model without its compiler: the module in the wrapper, and passes too rare to repay compiling."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, nullcontext

import torch


def uncompiled(module: torch.nn.Module) -> torch.nn.Module:
    """The module inside a wrapper of `torch.compile`; any other module itself."""
    inner = module._modules.get("_orig_mod")
    return module if inner is None else inner


def without_compiling() -> AbstractContextManager[object]:
    """Context in which compiled modules run as ordinary ones. It does not import the compiler, which takes a second."""
    return torch.compiler.set_stance("force_eager") if "torch._dynamo" in sys.modules else nullcontext()
