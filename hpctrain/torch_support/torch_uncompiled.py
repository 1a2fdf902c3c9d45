"""Prevents torch's optimizers from loading torch's compiler.

To support torch.compile, steps and some methods of torch's optimizers import the compiler, torch._dynamo, at their
first call, even if nothing is compiled. That takes about as long as importing torch itself, and 72 MB on each rank.

They get this support back if anything else loads the compiler, so that it treats them as usual. An empty
module in place of the compiler would break a model that is compiled later.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial, wraps
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch

from hpctrain.base.import_hooks import after_import
from hpctrain.torch_support import patches

COMPILER = "torch._dynamo"


def leave_compiler_unloaded() -> None:
    """Remove this support from the optimizers of this process, until the compiler is loaded.

    It must be called before the first optimizer is created. If a version of torch has another structure, its compiler
    is loaded as usual.
    """
    if COMPILER in sys.modules:
        return
    for patch, wrap in ((patches.UNCOMPILED_METHODS, _plain_method), (patches.UNCOMPILED_STEPS, _plain_step)):
        patches.replace(patch, *[wrap] * len(patch.targets))
    patches.replace(
        patches.UNLOADED_MODULES, *(partial(_importing, package) for package in patches.IMPORTED_BY_COMPILER)
    )


def _importing(package: str, original: Callable[[str], Any] | None) -> Callable[[str], Any]:
    """The `__getattr__` of a package. In plain torch, these modules are there once an optimizer has been created."""

    def missing_attribute(name: str) -> Any:
        is_listed = name in patches.IMPORTED_BY_COMPILER[package].split()
        if is_listed and find_spec(f"{package}.{name}"):  # another version of torch may lack it
            return import_module(f"{package}.{name}")
        if original:
            return original(name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return missing_attribute


def _plain_method(method: Any) -> Any:
    inner = getattr(method, "__wrapped__", None)
    if inner is not None:  # torch._disable_dynamo finds the function to call there
        vars(inner).setdefault("__dynamo_disable", inner)
        after_import(COMPILER, lambda _: vars(inner).pop("__dynamo_disable", None))
    return method


def _plain_step(step: Any) -> Any:
    if step.__code__.co_name != "_use_grad":  # torch's wrapper, which disables gradients and breaks graphs
        return step

    # It cannot be taken out again, because the first optimizer of a class wraps the step that it finds.
    @wraps(step.__wrapped__)
    def plain_step(optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        if COMPILER in sys.modules:
            return step(optimizer, *args, **kwargs)
        with torch.set_grad_enabled(optimizer.defaults["differentiable"]):
            return step.__wrapped__(optimizer, *args, **kwargs)

    return plain_step
