"""Creating torch's layers without their random initialisation."""

from __future__ import annotations

from typing import Any

from torch.nn import Parameter
from torch.overrides import TorchFunctionMode


class WithoutInitialValues(TorchFunctionMode):
    """Skips the initialisation of parameters, and of meta tensors, for which torch would load its compiler."""

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if getattr(function, "__name__", "") in ("normal_", "uniform_", "kaiming_uniform_"):
            tensor = args[0] if args else kwargs["tensor"]
            if tensor.is_meta or isinstance(tensor, Parameter):
                return tensor
        return function(*args, **kwargs)
