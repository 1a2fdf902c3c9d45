"""Runs a compiled model without compiling, for passes that are made too rarely to repay that."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, nullcontext

import torch


def without_compiling() -> AbstractContextManager[object]:
    """Context in which compiled modules run as ordinary ones. It does not import the compiler, which takes a second."""
    return torch.compiler.set_stance("force_eager") if "torch._dynamo" in sys.modules else nullcontext()
