"""Two places where torch takes the memory of a tensor without asking its class, and would get the part of one rank."""

from __future__ import annotations

from typing import Any

import torch
from torch._functorch import eager_transforms
from torch._functorch.pyfunctorch import retrieve_current_functorch_interpreter

from hpctrain.errors import ModelError
from hpctrain.parallel.tensor.torch_split_tensor import SplitTensor
from hpctrain.parallel.torch_part import TensorPart

_DATA: Any = torch._C.TensorBase.data
_wrap_for_grad = eager_transforms._wrap_tensor_for_grad


def close_bypasses() -> None:
    """Replace both functions of torch in this process. They do the same as before for all other tensors."""
    torch.nn.Parameter.data = property(_DATA.__get__, _set_data)  # type: ignore[assignment]
    eager_transforms._wrap_tensor_for_grad = _wrap_whole_for_grad  # type: ignore[assignment]


def _set_data(parameter: torch.Tensor, values: torch.Tensor) -> None:
    if isinstance(values, SplitTensor) and not isinstance(parameter, TensorPart):
        raise ModelError(
            f"another parameter cannot share the memory of {values._label}, of which each rank has a part: instead "
            "of `other.data = p.data` write `other.data.copy_(p.data)`, on all ranks"
        )
    _DATA.__set__(parameter, values)


def _wrap_whole_for_grad(value: Any, level: int) -> Any:
    """An argument of `torch.func.grad`, `vjp` or `jacrev`."""
    if isinstance(value, SplitTensor):
        with retrieve_current_functorch_interpreter().lower():
            value = value.gathered("torch.func")
    return _wrap_for_grad(value, level)
