"""Places where torch takes the memory of a tensor without asking its class, and would get the part of one rank."""

from __future__ import annotations

from functools import partial
from typing import Any

from hpctrain.model_parallel.tensor.torch_split_tensor import SplitTensor
from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.torch_assignments import watch_assignments
from hpctrain.torch_support.torch_constructors import watch_constructors


def close_bypasses() -> None:
    """Replace these functions of torch in this process. They do the same as before for all other tensors."""
    watch_assignments(SplitTensor, lambda tensor: tensor._label)
    watch_constructors()
    patches.replace(patches.FUNC_ARGUMENTS, lambda original: partial(_wrap_whole_for_grad, original))


def _wrap_whole_for_grad(original: Any, value: Any, level: int) -> Any:
    """An argument of `torch.func.grad`, `vjp` or `jacrev`."""
    if isinstance(value, SplitTensor):
        with internals.current_interpreter().lower():
            value = value.gathered("torch.func")
    return original(value, level)
