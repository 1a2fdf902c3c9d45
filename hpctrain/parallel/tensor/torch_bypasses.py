"""Places where torch takes the memory of a tensor without asking its class, and would get the part of one rank."""

from __future__ import annotations

from typing import Any

from torch._functorch import eager_transforms
from torch._functorch.pyfunctorch import retrieve_current_functorch_interpreter

from hpctrain.parallel.tensor.torch_split_tensor import SplitTensor
from hpctrain.torch_support.torch_assignments import watch_assignments
from hpctrain.torch_support.torch_constructors import watch_constructors

_wrap_for_grad = eager_transforms._wrap_tensor_for_grad


def close_bypasses() -> None:
    """Replace these functions of torch in this process. They do the same as before for all other tensors."""
    watch_assignments(SplitTensor, lambda tensor: tensor._label)
    watch_constructors()
    eager_transforms._wrap_tensor_for_grad = _wrap_whole_for_grad  # type: ignore[assignment]


def _wrap_whole_for_grad(value: Any, level: int) -> Any:
    """An argument of `torch.func.grad`, `vjp` or `jacrev`."""
    if isinstance(value, SplitTensor):
        with retrieve_current_functorch_interpreter().lower():
            value = value.gathered("torch.func")
    return _wrap_for_grad(value, level)
