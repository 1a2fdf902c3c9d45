"""Creating torch's layers on the device "meta" without their initialisation."""

from __future__ import annotations

from typing import Any

from torch.overrides import TorchFunctionMode


class WithoutInitialValues(TorchFunctionMode):
    """Skips the initialisation of tensors without memory, for which torch would load its compiler."""

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if getattr(function, "__name__", "") in ("normal_", "uniform_", "kaiming_uniform_"):
            tensor = args[0] if args else kwargs["tensor"]
            if tensor.is_meta:
                return tensor
        return function(*args, **kwargs)
