"""Absent parameters of a torch module: their storage is freed, and reading one raises ModelError.

As in torch.nn.UninitializedParameter, the class of such a parameter changes, until its values are there again. Shape,
dtype, gradient and hooks remain available.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MethodWrapperType
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.tracing.torch_pytree import tensors_in

_KNOWN = {
    "__len__",
    "dim",
    "element_size",
    "is_complex",
    "is_contiguous",
    "is_floating_point",
    "ndimension",
    "nelement",
    "numel",
    "register_hook",
    "register_post_accumulate_grad_hook",
    "requires_grad_",
    "size",
    "storage_offset",
    "stride",
    "untyped_storage",
}
_TENSORS = {"H", "T", "data", "imag", "mH", "mT", "real"}  # attributes that need the values


class AbsentParameter(torch.nn.Parameter):
    """A parameter between `free` and `materialize`."""

    name_in_model: str
    own_class: type[torch.nn.Parameter]

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Called by torch for every operation on such a parameter.

        Raises ModelError if the operation needs its values.
        """
        kwargs = kwargs or {}
        with torch._C.DisableTorchFunctionSubclass():
            if not _is_known(func):
                for tensor in tensors_in([args, kwargs]):
                    if isinstance(tensor, cls) and tensor.numel() and not tensor.untyped_storage().nbytes():
                        raise ModelError(_refusal(tensor))
            return func(*args, **kwargs)


def _is_known(func: Callable[..., Any]) -> bool:
    """Whether an operation needs no values. Attributes appear as methods of their descriptors."""
    if isinstance(func, MethodWrapperType):
        return func.__name__ != "__get__" or getattr(func.__self__, "__name__", "") not in _TENSORS
    return func.__name__ in _KNOWN


def _refusal(parameter: AbsentParameter) -> str:
    return (
        f'the weights "{parameter.name_in_model}" are not here: with parallel.shard=parameters each rank keeps a part '
        "of them, and they are whole only while their own module computes. Read weights, state_dict() too, inside "
        "`with hpctrain.consensus(model):`, which all ranks enter; load them before hpctrain.distribute()"
    )


def free(parameter: torch.nn.Parameter, name: str) -> None:
    """Mark this parameter as absent after its storage has been freed; `name` is used in messages."""
    own_class = type(parameter)
    parameter.__class__ = AbsentParameter
    assert isinstance(parameter, AbsentParameter)
    parameter.name_in_model, parameter.own_class = name, own_class


def materialize(parameter: torch.nn.Parameter) -> None:
    """Its numbers are there again."""
    assert isinstance(parameter, AbsentParameter)
    own_class = parameter.own_class
    del parameter.name_in_model, parameter.own_class
    parameter.__class__ = own_class  # type: ignore[assignment]
