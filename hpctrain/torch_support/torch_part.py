"""Tensors that stand for a whole one, but hold only a part of its values, or none.

As in torch.nn.UninitializedParameter, the class of an existing tensor changes, so optimizers, hooks and the user's
variables still refer to it. Its metadata remain available. Any other function goes to `TensorPart.compute`, where a
subclass returns the result of one process; what it does not know raises ModelError. Code that knows about parts runs in
`with plain():`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import cache, wraps
from types import MethodWrapperType
from typing import Any, ClassVar, NoReturn, ParamSpec, TypeVar

import torch

from hpctrain.errors import ModelError
from hpctrain.torch_support import internals, patches
from hpctrain.torch_support.torch_autograd import eager
from hpctrain.torch_support.tracing.torch_pytree import tensors_in

P = ParamSpec("P")
T = TypeVar("T")

plain: Callable[[], AbstractContextManager[object, None]] = internals.DisableTorchFunctionSubclass
"""`with plain():` is a context in which all parts are ordinary tensors with the local values, as fast as those.

It holds for this thread, and for backward passes that start in it. Call the user's code outside, or in `typed()`.
"""

typed: Callable[[], AbstractContextManager[object, None]] = internals.EnableTorchFunction
"""`with typed():` undoes `plain()`, for the user's closures and hooks."""

_METADATA = frozenset(
    {
        *("__len__", "dim", "element_size", "get_device", "is_complex", "is_contiguous", "is_floating_point"),
        *("is_inference", "is_pinned", "is_shared", "is_signed", "ndimension", "nelement", "numel", "size"),
        *("storage_offset", "stride", "untyped_storage", "data_ptr", "is_conj", "is_neg", "_is_view", "__dir__"),
        *("register_hook", "register_post_accumulate_grad_hook", "requires_grad_", "retain_grad", "__hash__"),
        "_has_compatible_shallow_copy_type",
    }
)
_VALUES = frozenset({"H", "T", "data", "imag", "mH", "mT", "real", "__cuda_array_interface__"})  # attributes


class TensorPart(torch.Tensor):
    """Base class of such tensors. A subclass defines `refusal`, and `compute` for the functions that it supports.

    A marked parameter is still an instance of its own class. A tensor may have several marks, such as a divided weight
    that is absent.

    Attributes:
        precedence: of several marks, or of the arguments of a function, the kind with the highest is asked.
        is_split: whether its memory has a part of the values, and the ranks of the tensor axis have the others.
        is_of_other_stage: whether only another stage of a pipeline has its values.
    """

    precedence: ClassVar[int] = 0
    is_split: ClassVar[bool] = False
    is_of_other_stage: ClassVar[bool] = False
    _marks: ClassVar[tuple[type[TensorPart], ...]] = ()
    _own_class: ClassVar[type[torch.Tensor]] = torch.Tensor

    @classmethod
    def mark(cls, tensor: torch.Tensor, **attributes: Any) -> None:
        """Make `tensor` an instance of this class, with these attributes."""
        if not isinstance(tensor, cls):
            own, marks = (tensor._own_class, tensor._marks) if isinstance(tensor, TensorPart) else (type(tensor), ())
            tensor.__class__ = _marked_class(own, (cls, *marks))
        tensor.__dict__.update(attributes)

    @classmethod
    def unmark(cls, tensor: torch.Tensor, *attributes: str) -> None:
        """Undo `mark`, and delete these attributes."""
        if isinstance(tensor, cls):
            others = tuple(mark for mark in tensor._marks if mark is not cls)
            tensor.__class__ = _marked_class(tensor._own_class, others)  # type: ignore[assignment]
        for attribute in attributes:
            tensor.__dict__.pop(attribute, None)

    def same_part(self, values: torch.Tensor) -> torch.Tensor:
        """Plain `values` with the shape of this tensor's memory, as the user's code is to see them."""
        return values

    def refusal(self, operation: str) -> str:
        """The message for an operation that is not supported, such as "norm": why, and what to write."""
        raise NotImplementedError

    def compute(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """The result that `func` has in one process; this tensor is among the arguments, at any depth.

        Not called in `plain()`. Other arguments may be parts of other kinds: replace those of this kind and call `func`
        again, so that they are asked too. `name_of(func)` is also "data" for `p.data`, and "data=" for `p.data = x`;
        `copy.deepcopy` and `torch.save` come as "__deepcopy__" and "__reduce_ex__". For the rest, call `refuse`.
        """
        self.refuse(name_of(func))

    def describe(self, func: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
        """The result of a function that needs no values, such as `shape`, `grad` or `register_hook`."""
        with plain():
            return func(*args, **kwargs)

    def refuse(self, operation: str) -> NoReturn:
        """Raise ModelError with the `refusal`."""
        raise ModelError(self.refusal(operation))

    @classmethod
    @eager
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Called by torch for every operation on a part."""
        kwargs = kwargs or {}
        if args and isinstance(args[0], TensorPart) and is_metadata(func):
            return args[0].describe(func, args, kwargs)
        parts = [tensor for tensor in tensors_in([args, kwargs]) if isinstance(tensor, TensorPart)]
        if not parts or is_metadata(func):
            with plain():
                return func(*args, **kwargs)
        return max(parts, key=lambda part: part.precedence).compute(func, args, kwargs)

    # Parameter has its own versions of these three, which do not ask `__torch_function__`.

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return self.compute(self._own_class.__deepcopy__, (self, memo), {})

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.compute(self._own_class.__reduce_ex__, (self, protocol), {})

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        """Without values, so that debuggers and tracebacks can show it on one rank."""
        return f"{type(self).__name__}(shape={tuple(self.shape)}, dtype={self.dtype})"


patches.keep_for(TensorPart)


@cache
def _marked_class(own: type[torch.Tensor], marks: tuple[type[TensorPart], ...]) -> type[torch.Tensor]:
    if not marks:
        return own
    first, *others = sorted(marks, key=lambda mark: -mark.precedence)
    made: Any = type(
        first.__name__, (first, *others, own), {"_marks": marks, "_own_class": own, "compute": first.compute}
    )
    if own in internals.types_of_optimizers:  # or optimizers would update such parameters one by one on a GPU
        patches.add_type(patches.OPTIMIZER_TYPES, internals.types_of_optimizers, made)
        patches.on_undo(patches.OPTIMIZER_TYPES, _marked_class.cache_clear)
    return made  # type: ignore[no-any-return]


def on_plain_tensors(function: Callable[P, T]) -> Callable[P, T]:
    """Decorator: the function runs in `plain()`."""

    @wraps(function)
    def on_plain(*args: P.args, **kwargs: P.kwargs) -> T:
        with plain():
            return function(*args, **kwargs)

    return on_plain


def unmarked(tensor: torch.Tensor) -> torch.Tensor:
    """A plain tensor with the memory, the graph and the version of a part; any other tensor itself."""
    if not isinstance(tensor, TensorPart):
        return tensor
    with plain():
        return tensor.view_as(tensor)


def name_of(func: Callable[..., Any]) -> str:
    """The name of a function that `__torch_function__` gets: "norm"; "T" to read an attribute, "data=" to set one."""
    if isinstance(func, MethodWrapperType) and func.__name__ in ("__get__", "__set__", "__delete__"):
        descriptor: Any = func.__self__
        name: str = getattr(descriptor, "fget", descriptor).__name__
        return name if func.__name__ == "__get__" else f"{name}="
    return getattr(func, "__name__", repr(func))


def is_metadata(func: Callable[..., Any]) -> bool:
    """Whether a function neither reads nor changes values."""
    if isinstance(func, MethodWrapperType):
        return name_of(func).rstrip("=") not in _VALUES
    return getattr(func, "__name__", "") in _METADATA
