"""Makes `torch.tensor(p)` and its relatives ask a `TensorPart`: torch would copy the memory of one rank."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial, wraps
from typing import Any

import torch
from torch.overrides import handle_torch_function

from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.torch_part import TensorPart


def watch_constructors() -> None:
    """Replace these functions of torch in this process. They do the same as before for all other data."""
    if patches.CONSTRUCTORS in patches.applied():
        return
    # `with torch.device(...)` and the compiler must know the originals, and look them up once.
    for look_up in (internals.device_constructors, internals.compiler_rules, internals.compiler_handlers):
        with suppress(AttributeError, ImportError):  # they list hundreds of names, which training does not need
            look_up()
    patches.replace(patches.CONSTRUCTORS, *(partial(_asking, name) for name in ("tensor", "as_tensor", "asarray")))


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
    # Compiled code calls `as_tensor` for its NumPy inputs.
    internals.skip_code(constructor.__code__)  # type: ignore[attr-defined]
    patches.script_like(constructor, original)
    return constructor
