"""The precisions in which a divided module is compared with the whole one, and the rounding that each explains."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, NamedTuple, TypeVar

import torch

from hpctrain.errors import ModelError
from hpctrain.torch_support import internals
from hpctrain.torch_support.tracing.torch_deferred_init import in_dtypes, is_stand_in
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

T = TypeVar("T")

Trial = Callable[[Any, float], T]
"""Makes passes, given the inputs of the module and the `typical` rounding of the present precision."""


class Rounding(NamedTuple):
    """The relative differences between two passes that a precision explains.

    The two bound different things. Neither can be lowered to the other with the help of `with_more_bits`, because some
    kernels take only 16 bits.

    Attributes:
        typical: of the root mean square of an output or a gradient, if ranks sum in another order: tensor and domain.
        largest: of any one element of an output, if another batch size takes other kernels: stages.
    """

    typical: float
    largest: float


BFLOAT16 = Rounding(typical=0.1, largest=0.05)
FLOAT16 = Rounding(typical=0.02, largest=BFLOAT16.largest)
TF32 = Rounding(typical=FLOAT16.typical, largest=BFLOAT16.largest / 8)  # float16's digits: three bits more
FLOAT32 = Rounding(typical=1e-3, largest=1e-5)
FLOAT64 = Rounding(typical=1e-10, largest=FLOAT32.largest)

_SIXTEEN_BITS = {torch.bfloat16: BFLOAT16, torch.float16: FLOAT16}
_WIDE = {
    torch.float16: torch.float64,
    torch.bfloat16: torch.float64,
    torch.float32: torch.float64,
    torch.complex32: torch.complex128,
    torch.complex64: torch.complex128,
}


class WholeModelError(ModelError):
    """The module fails before anything is divided, perhaps because a kernel lacks the dtype of the trial."""


def may_widen(model: torch.nn.Module) -> bool:
    """Whether to try `in_64_bits`: not on a device, and not for a model that trains in 16 bits."""
    is_narrow = torch.is_autocast_enabled("cpu") or any(weights.itemsize == 2 for weights in model.parameters())
    return not is_narrow and all(weights.is_cpu for weights in model.parameters())


def in_training_precision(model: torch.nn.Module, inputs: Any, trial: Trial[T]) -> T:
    """Make a trial in the dtypes of the weights and of the present autocast."""
    device = next(model.parameters()).device
    dtypes = {weights.dtype for weights in model.parameters()}
    stand_ins: dict[torch.Tensor, torch.dtype] = {}
    if torch.is_autocast_enabled(device.type):
        narrow = torch.get_autocast_dtype(device.type)
        dtypes.add(narrow)
        # autocast would make copies of their full size, and keep them for the backward pass
        stand_ins = {
            x: narrow for x in model.parameters() if x.dim() > 1 and x.dtype == torch.float32 and is_stand_in(x)
        }
        torch.clear_autocast_cache()
    least = TF32 if device.type == "cuda" else FLOAT32
    rounding = max(_SIXTEEN_BITS.get(dtype, least).typical for dtype in dtypes)
    with present_autocast(device), in_dtypes(stand_ins):
        return trial(inputs, rounding)


def in_64_bits(model: torch.nn.Module, inputs: Any, trial: Trial[T]) -> T:
    """Make a trial in float64, in which rounding hides no error."""
    tensors = (*model.parameters(), *model.buffers())
    default = torch.get_default_dtype()
    torch.set_default_dtype(torch.float64)
    try:
        with in_dtypes({x: _WIDE[x.dtype] for x in tensors if x.dtype in _WIDE}):
            return trial(_widened(inputs), FLOAT64.typical)
    finally:
        torch.set_default_dtype(default)


def with_more_bits(model: torch.nn.Module, inputs: Any, trial: Trial[T]) -> T:
    """Repeat a trial whose differences may be only rounding: in float64, or else with float32 for 16-bit weights.

    Raises WholeModelError, as `trial` must, if the module can compute in neither.
    """
    if all(weights.itemsize != 2 for weights in model.parameters()):
        return in_64_bits(model, inputs, trial)
    with suppress(WholeModelError):  # some kernels take no float64, such as those for experts
        return in_64_bits(model, inputs, trial)
    tensors = (*model.parameters(), *model.buffers())
    with in_dtypes({x: torch.float32 for x in tensors if x.dtype in _SIXTEEN_BITS}):
        return in_training_precision(model, inputs, trial)


def present_autocast(device: torch.device) -> torch.autocast:
    """The autocast of this thread, as a context for any thread. It caches no weights, because trials change them."""
    kind = device.type
    return torch.autocast(kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind), cache_enabled=False)


def keeping_precision(rounding: float) -> AbstractContextManager[Any]:
    """Context for the passes of a trial with this `rounding`. In float64, layers cannot ask for fewer bits."""
    return _StayWide() if rounding == FLOAT64.typical else nullcontext()  # type: ignore[no-untyped-call]


def _widened(value: Any) -> Any:
    """Tensors converted to 64 bits, also in tuples, lists and mappings."""
    return each_tensor(value, lambda its: its.to(_WIDE.get(its.dtype, its.dtype)))


class _StayWide(internals.TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Context in which functions that request fewer bits are ignored, and constants with fewer bits are accepted."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Marking this class for torch's compiler in the usual way would load the compiler, which takes seconds."""
        return False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Called by torch instead of `func`."""
        kwargs = {name: _WIDE.get(its, its) if name == "dtype" else its for name, its in (kwargs or {}).items()}
        dtypes = {its.dtype for its in tensors_in((args, kwargs))}
        if not dtypes.isdisjoint(_WIDE) and not dtypes.isdisjoint(_WIDE.values()) and not func._schema.is_mutable:
            args, kwargs = _widened(args), _widened(kwargs)
        return func(*args, **kwargs)
