"""Records a pass of a torch module, layer by layer, to compare the results of one process and several ranks."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from math import floor, log2, sqrt
from typing import Any

import torch

from hpctrain.arrays.library import library_of
from hpctrain.errors import ModelError, is_out_of_memory
from hpctrain.torch_support import internals
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in
from hpctrain.torch_support.tracing.torch_snapshot import unchanged

WIDE_ROUNDING = 1e-10
"""Maximum relative difference between two passes in float64, through consecutive layers."""

_ROUNDING = {torch.float32: 1e-3, torch.complex64: 1e-3, torch.float16: 2e-2, torch.bfloat16: 1e-1}


@dataclass
class LayerCall:
    """A call of a layer: its name, and its first input and output tensors."""

    name: str
    inputs: torch.Tensor | None
    outputs: torch.Tensor | None = None


@dataclass
class RecordedPass:
    """A forward and a backward pass.

    Attributes:
        calls: of layers, in the order in which they begin.
        ended: their numbers, in the order in which they end.
        outputs: of the module.
        gradients: by the names of parameters.
        input_gradients: of the tensors that were asked for; None if the outputs do not depend on one.
        buffers: by name, after the pass.
        drawing: names of layers that use random numbers themselves, such as dropout inside a function.
        has_forward_mode: whether a layer is called under forward-mode differentiation, such as `torch.func.jvp`.
        error: raised by a layer.
        rounding: the relative difference from an equal pass that its precision explains.
    """

    calls: list[LayerCall] = field(default_factory=list)
    ended: list[int] = field(default_factory=list)
    outputs: list[torch.Tensor] = field(default_factory=list)
    gradients: dict[str, torch.Tensor] = field(default_factory=dict)
    input_gradients: Sequence[torch.Tensor | None] = ()
    buffers: dict[str, torch.Tensor] = field(default_factory=dict)
    drawing: set[str] = field(default_factory=set)
    has_forward_mode: bool = False
    error: Exception | None = None
    rounding: float = WIDE_ROUNDING


Directions = Callable[[int, torch.Tensor], torch.Tensor]
"""Returns the gradient of an output, given its number and the output: random, so that no result is 0 by chance."""

Keep = Callable[[str, torch.Tensor], torch.Tensor]
"""From the name of a parameter and its gradient to what is to be kept of it."""


def record_pass(
    model: torch.nn.Module,
    forward: Callable[[], Any],
    directions: Directions = lambda _, output: torch.randn_like(output, memory_format=torch.contiguous_format),
    keep: Keep = lambda _, gradient: gradient,
    leaves: Sequence[torch.Tensor] = (),
    rounding: float = WIDE_ROUNDING,
    unrecorded: Collection[str] = (),
) -> RecordedPass:
    """Make a pass in training mode, always with the same random numbers. Changes nothing.

    `forward` runs the model, and returns its outputs. `leaves`: inputs of it whose gradients are recorded too.
    `rounding`: from `in_training_precision`; the default is for `in_64_bits`. `unrecorded`: names of layers.
    """
    seen, handles = RecordedPass(rounding=rounding), []  # the hooks of layers are removed by `unchanged`
    running: list[int] = []
    random = [torch.empty(0)]

    def look_for_draws() -> None:
        before, random[0] = random[0], torch.get_rng_state()
        if running and not torch.equal(before, random[0]):
            seen.drawing.add(seen.calls[running[-1]].name)

    def begin(name: str, _: Any, args: Any, kwargs: Any) -> None:
        look_for_draws()
        seen.has_forward_mode |= internals.forward_ad._current_level >= 0
        running.append(len(seen.calls))
        seen.calls.append(LayerCall(name, first_tensor((args, kwargs))))

    def end(_: Any, __: Any, outputs: Any) -> None:
        look_for_draws()
        seen.ended.append(running.pop())
        seen.calls[seen.ended[-1]].outputs = first_tensor(outputs)

    device = next(model.parameters()).device
    random_states = torch.random.fork_rng([device] if device.type == "cuda" else [])
    try:
        with unchanged(model), random_states, keeping_precision(rounding):
            for name, layer in model.named_modules():
                if name in unrecorded:
                    continue
                layer.register_forward_pre_hook(partial(begin, name), with_kwargs=True)
                layer.register_forward_hook(end)
            torch.manual_seed(0)
            model.train()
            outputs = list(tensors_in(forward()))
            seen.outputs = [its.detach() for its in outputs]
            torch.manual_seed(0)
            named = {name: its for name, its in model.named_parameters() if its.requires_grad}
            losses = [(its * directions(at, its)).sum() for at, its in enumerate(outputs) if its.requires_grad]
            kept: dict[str, torch.Tensor] = {}

            def take(name: str, gradient: torch.Tensor | None) -> torch.Tensor | None:
                """Keep a gradient, and replace it by one number: autograd would keep all gradients until the end."""
                if gradient is None:  # from the backward pass of a Function
                    return None
                kept[name] = keep(name, gradient)
                return gradient.new_zeros(()).expand_as(gradient)

            for name, parameter in named.items():
                handles.append(parameter.register_hook(partial(take, name)))  # type: ignore[no-untyped-call]
            if losses:
                with torch.autocast(device.type, enabled=False):
                    found = torch.autograd.grad(losses, [*leaves, *named.values()], allow_unused=True)
                seen.input_gradients = found[: len(leaves)]
                for name, gradient in zip(named, found[len(leaves) :], strict=True):
                    if gradient is not None and name not in kept:  # see torch_lost_hooks.py
                        take(name, gradient)
            seen.gradients = {name: kept[name] for name in named if name in kept}
            seen.buffers = {name: buffer.detach().clone() for name, buffer in model.named_buffers()}
    except ModelError:
        raise
    except Exception as error:  # layers may raise any error for unsupported shapes
        if is_out_of_memory(error):
            raise
        seen.error = error
    finally:
        for handle in handles:
            handle.remove()
    return seen


_WIDE = {
    torch.float16: torch.float64,
    torch.bfloat16: torch.float64,
    torch.float32: torch.float64,
    torch.complex32: torch.complex128,
    torch.complex64: torch.complex128,
}


def widened(value: Any) -> Any:
    """Tensors converted to 64 bits, also in tuples, lists and mappings."""
    return each_tensor(value, lambda its: its.to(_WIDE.get(its.dtype, its.dtype)))


@contextmanager
def in_64_bits(model: torch.nn.Module) -> Iterator[None]:
    """Inside this context, a model uses float64; otherwise rounding could hide errors."""
    default = torch.get_default_dtype()
    torch.set_default_dtype(torch.float64)
    try:
        with _converted({x: _WIDE[x.dtype] for x in (*model.parameters(), *model.buffers()) if x.dtype in _WIDE}):
            yield
    finally:
        torch.set_default_dtype(default)


def in_32_bits(model: torch.nn.Module) -> AbstractContextManager[None]:
    """Inside this context, the 16-bit tensors of a model are float32."""
    tensors = (*model.parameters(), *model.buffers())
    return _converted({x: torch.float32 for x in tensors if x.dtype in (torch.float16, torch.bfloat16)})


def may_widen(model: torch.nn.Module) -> bool:
    """Whether to try `in_64_bits`: not on a device, and not for a model that trains in 16 bits."""
    is_narrow = torch.is_autocast_enabled("cpu") or any(weights.itemsize == 2 for weights in model.parameters())
    return not is_narrow and all(weights.is_cpu for weights in model.parameters())


def present_autocast(device: torch.device) -> torch.autocast:
    """The autocast of this thread, as a context for any thread. It caches no weights, because trials change them."""
    kind = device.type
    return torch.autocast(kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind), cache_enabled=False)


@contextmanager
def in_training_precision(model: torch.nn.Module) -> Iterator[float]:
    """Context for trials in the dtypes of the weights and of the present autocast. It gives their `rounding`."""
    device = next(model.parameters()).device
    dtypes = {torch.float32, *(weights.dtype for weights in model.parameters())}
    if device.type == "cuda":
        dtypes.add(torch.float16)  # TF32 has as many digits
    stand_ins: dict[torch.Tensor, torch.dtype] = {}
    if torch.is_autocast_enabled(device.type):
        narrow = torch.get_autocast_dtype(device.type)
        dtypes.add(narrow)
        # autocast would make copies of their full size, and keep them for the backward pass
        stand_ins = {
            x: narrow for x in model.parameters() if x.dim() > 1 and x.dtype == torch.float32 and is_stand_in(x)
        }
        torch.clear_autocast_cache()
    with present_autocast(device), _converted(stand_ins):
        yield max(_ROUNDING.get(dtype, 0.0) for dtype in dtypes)


def keeping_precision(rounding: float) -> AbstractContextManager[Any]:
    """Context for the passes of a trial with this `rounding`. In float64, layers cannot ask for fewer bits."""
    return _StayWide() if rounding == WIDE_ROUNDING else nullcontext()  # type: ignore[no-untyped-call]


@contextmanager
def _converted(dtypes: Mapping[torch.Tensor, torch.dtype]) -> Iterator[None]:
    before = {tensor: tensor.data for tensor in dtypes}
    try:
        for tensor, dtype in dtypes.items():
            tensor.data = _converted_stand_in(tensor.data, dtype) if is_stand_in(tensor) else tensor.data.to(dtype)
        yield
    finally:
        for tensor, data in before.items():
            tensor.data = data


def is_stand_in(tensor: torch.Tensor) -> bool:
    """Whether it is one of `torch_deferred_init.stand_in`, or a part of it: its elements share a few numbers."""
    return library_of(tensor).is_overlapping(tensor)


def _converted_stand_in(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """It still takes little memory."""
    row = tensor.new_empty(0).set_(tensor.untyped_storage())
    return torch.as_strided(row.to(dtype), tensor.shape, tensor.stride(), tensor.storage_offset())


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
            args, kwargs = widened(args), widened(kwargs)
        return func(*args, **kwargs)


@contextmanager
def in_general_position(model: torch.nn.Module) -> Iterator[None]:
    """Inside this context, parameters with equal values get random ones, and matrices keep the scale of their results.

    Leave it with the whole module.
    """
    before: list[tuple[torch.nn.Parameter, torch.Tensor]] = []
    enlarged: list[tuple[torch.nn.Parameter, float]] = []
    random = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for parameter in model.parameters():
            if not parameter.is_floating_point() or not parameter.numel() or is_stand_in(parameter):
                continue
            numbers = parameter.flatten()
            if bool((numbers == numbers[0]).all()):
                before.append((parameter, parameter.clone()))
                parameter.add_(0.1 * torch.randn(parameter.shape, generator=random).to(parameter))
            elif parameter.dim() > 1 and 0 < (size := typical(parameter) * parameter[0].numel() ** 0.5) < 1:
                enlarged.append((parameter, 2.0 ** -floor(log2(size))))  # scaling by a power of 2 is exact
                parameter.mul_(enlarged[-1][1])
    try:
        yield
    finally:
        with torch.no_grad():
            for parameter, value in before:
                parameter.copy_(value)
            for parameter, factor in enlarged:
                parameter.div_(factor)


_SUMS = 64
"""Number of sums that replace a long dim."""

_AT_ONCE = 256
"""Number of elements of a long dim that are summed at a time: few, so that no copy of a whole weight is needed."""


def condensed(tensor: torch.Tensor) -> torch.Tensor:
    """A few sums with random signs instead of each long dim. They differ about as much as the tensors differ.

    They are the count sketch of Charikar, Chen and Farach-Colton, "Finding frequent items in data streams", 2002.
    """
    tensor = _at_least_32_bits(tensor)
    for dim, length in enumerate(tensor.shape):
        if length > _SUMS:
            random = torch.Generator().manual_seed(length)
            signs = (2 * torch.randint(2, (length,), generator=random) - 1).to(tensor)
            sums = torch.randint(_SUMS, (length,), generator=random).to(tensor.device)
            total = tensor.new_zeros([*tensor.shape[:dim], _SUMS, *tensor.shape[dim + 1 :]])
            signs, rows = signs.view(-1, *[1] * (tensor.dim() - 1)), tensor.movedim(dim, 0)
            for part in (slice(begin, begin + _AT_ONCE) for begin in range(0, length, _AT_ONCE)):
                total.index_add_(dim, sums[part], (rows[part] * signs[part]).movedim(0, dim))
            tensor = total / sqrt(length / _SUMS)
    return tensor


def is_same(own: torch.Tensor, expected: torch.Tensor, smallest: float = 0.0, rounding: float = WIDE_ROUNDING) -> bool:
    """Whether two tensors agree up to `rounding`, relative to a typical element, or to `smallest`."""
    own = _at_least_32_bits(own)
    expected = _at_least_32_bits(expected)
    if own.shape != expected.shape or own.dtype != expected.dtype:
        return False
    if not expected.is_floating_point() and not expected.is_complex():
        return torch.equal(own, expected)
    if expected.is_complex():
        own, expected = torch.view_as_real(own), torch.view_as_real(expected)
    difference = own.nan_to_num() - expected.nan_to_num()
    return typical(difference) <= rounding * max(typical(expected), smallest)


def _at_least_32_bits(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.float() if tensor.dtype in (torch.float16, torch.bfloat16) else tensor


def typical(tensor: torch.Tensor) -> float:
    """The size of a typical element."""
    return float(tensor.nan_to_num().double().square().mean()) ** 0.5 if tensor.numel() else 0.0


def first_tensor(value: Any) -> torch.Tensor | None:
    """The current value of the first of them. Under `vmap`, all samples: its wrapper is useless after the pass."""
    found = next(tensors_in(value), None)
    return None if found is None else torch.func.debug_unwrap(found.detach().clone())
