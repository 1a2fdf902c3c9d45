"""Places where torch takes the memory of a tensor without asking its class, and would get the part of one rank.

`torch.tensor(p)` and its relatives are made to ask a `TensorPart`. `other.data = p.data` is refused: torch only asks
one operator about it, which reaches neither `__torch_function__` nor `__torch_dispatch__`.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial, wraps
from typing import Any

import torch
from torch.overrides import handle_torch_function

from hpctrain.base.import_hooks import around_import
from hpctrain.errors import ModelError
from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.torch_part import TensorPart, plain
from hpctrain.torch_support.torch_uncompiled import COMPILER

_LABELS: dict[type, Callable[[Any], str]] = {}


def watch_constructors() -> None:
    """Replace these functions of torch in this process. They do the same as before for all other data."""
    if patches.CONSTRUCTORS in patches.applied():
        return

    # `with torch.device(...)` and the compiler must know the originals, and look them up once.
    has_compiler = COMPILER in sys.modules
    look_ups = [internals.device_constructors]
    if has_compiler:
        look_ups += [internals.compiler_rules, internals.compiler_handlers]
    else:  # its import takes as long as that of torch
        _wait_for_compiler()
    for look_up in look_ups:
        with suppress(AttributeError, ImportError):  # they list hundreds of names, which training does not need
            look_up()

    patches.replace(patches.CONSTRUCTORS, *(partial(_asking, name) for name in ("tensor", "as_tensor", "asarray")))
    if has_compiler:
        _skip_in_compiler()


def _skip_in_compiler() -> None:
    """Compiled code calls `as_tensor` for its NumPy inputs. All replacements have the same code."""
    internals.skip_code(torch.as_tensor.__code__)


@cache
def _wait_for_compiler() -> None:
    around_import(COMPILER, _with_original_constructors)


@contextmanager
def _with_original_constructors() -> Iterator[None]:
    """Not if another thread imports it: the training goes on meanwhile, and needs the replacements."""
    were_watched = patches.CONSTRUCTORS in patches.applied()
    if threading.current_thread() is threading.main_thread():
        patches.revert(patches.CONSTRUCTORS)
    try:
        yield
    finally:
        if were_watched:
            watch_constructors()
    if patches.CONSTRUCTORS in patches.applied():
        _skip_in_compiler()


@cache  # TorchScript knows a function by its address, so it must never be freed
def _asking(name: str, original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    always_copies = name == "tensor"

    @wraps(original)
    def constructor(*args: Any, **kwargs: Any) -> Any:
        data = args[0] if args else kwargs.get("data", kwargs.get("obj"))
        may_copy = always_copies or len(args) + len(kwargs) > 1
        if isinstance(data, TensorPart) and may_copy and internals.is_torch_function_enabled():
            return handle_torch_function(constructor, (data,), *args, **kwargs)
        return original(*args, **kwargs)

    constructor.__qualname__ = name  # for pickle
    patches.script_like(constructor, original)
    return constructor


def watch_assignments(kind: type[torch.Tensor], label: Callable[[Any], str]) -> None:
    """From now on only tensors of this class can get the memory of one. `label` names such a tensor in the message."""
    _LABELS[kind] = label
    patches.keep_for(kind)
    patches.check_assignments(_check_assignment)


def _check_assignment(target: torch.Tensor, values: torch.Tensor) -> Any:
    for kind, label in _LABELS.items():
        if isinstance(values, kind) and not isinstance(target, kind):
            raise ModelError(
                f"another tensor cannot share the memory of {label(values)}, of which each rank has a part: write "
                "`other.data = p.data.clone()`, or `other.data.copy_(p)`, on all ranks"
            )
    with plain():
        return internals.shallow_copy_check.decompose(target, values)
