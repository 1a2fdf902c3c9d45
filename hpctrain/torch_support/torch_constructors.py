"""Makes `torch.tensor(p)` and its relatives ask a `TensorPart`: torch would copy the memory of one rank."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, wraps
from typing import Any

import torch
from torch.jit._builtins import _find_builtin, _register_builtin
from torch.overrides import handle_torch_function
from torch.utils._device import _device_constructors

from hpctrain.torch_support.torch_part import TensorPart


@cache
def watch_constructors() -> None:
    """Replace these functions of torch in this process. They do the same as before for all other data."""
    from torch._dynamo import eval_frame, trace_rules  # an optimizer of torch has loaded them
    from torch._dynamo.variables import TorchInGraphFunctionVariable

    # `with torch.device(...)` and the compiler must know the originals, and look them up once.
    _device_constructors()
    trace_rules.get_torch_obj_rule_map()
    TorchInGraphFunctionVariable._get_handlers()
    for name in ("tensor", "as_tensor", "asarray"):
        original = getattr(torch, name)
        constructor = _asking(original)
        constructor.__qualname__ = name  # for pickle
        eval_frame.skip_code(constructor.__code__)  # compiled code calls `as_tensor` for its NumPy inputs
        if operator := _find_builtin(original):  # type: ignore[no-untyped-call]
            _register_builtin(constructor, operator)
        setattr(torch, name, constructor)


def _asking(original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    always_copies = original is torch.tensor

    @wraps(original)
    def constructor(*args: Any, **kwargs: Any) -> Any:
        data = args[0] if args else kwargs.get("data", kwargs.get("obj"))
        may_copy = always_copies or len(args) + len(kwargs) > 1
        if isinstance(data, TensorPart) and may_copy and torch._C._is_torch_function_enabled():
            return handle_torch_function(constructor, (data,), *args, **kwargs)
        return original(*args, **kwargs)

    return constructor
