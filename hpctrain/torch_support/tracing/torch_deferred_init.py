"""Deferred initialisation of a torch module: large weights are allocated later, and only on the ranks that need them.

The function that creates the module runs once, and its operations are recorded. When a rank knows which weights it
needs, it repeats their operations, which gives bitwise identical values.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from math import prod, sqrt
from typing import Any, TypeVar

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from hpctrain.arrays.freed_memory import only_new_objects, returning_freed_memory
from hpctrain.arrays.library import library_of
from hpctrain.base.formatting import size
from hpctrain.torch_support import internals
from hpctrain.torch_support.tracing.torch_init_recorder import RECORDER, AsOnCPU, Recorder, exchange
from hpctrain.torch_support.tracing.torch_pytree import each_tensor, tensors_in

M = TypeVar("M", bound=torch.nn.Module)

_WHOLE = "_made_whole"  # attribute of a module: why its weights could not be deferred
_DEVICE = "_future_device"  # attribute of a weight without memory
_DTYPE = "_future_dtype"  # likewise
_MOVES = ("to", "cuda", "cpu")
_SMALLEST_EXPERT = 16  # rows and columns of each matrix in a stack; kernels of Conv1d have fewer


def deferred_init(make: Callable[..., M], *args: Any, **kwargs: Any) -> M:
    """Create a torch module whose large weights get their memory only in `distribute`.

    Use it to shard a model that does not fit on one rank, or to cut such a model into stages. The weights get the
    values that they would have without `deferred_init`. These values must be the same on all ranks, so call
    `torch.manual_seed` with the same seed first.

    Before `distribute`, you can move the module to a GPU and pass its parameters to an optimizer. But the module cannot
    compute yet, and you cannot load weights into it.

    This works for weights that torch's functions initialise on the CPU. If `make` does something else, for example
    reads weights from a file, `make` is called a second time and creates an ordinary module. `distribute` then prints a
    note with the reason.

    Args:
        make: a class or a function that creates the module.
        args, kwargs: the arguments for `make`.

    Returns:
        The module that `make(*args, **kwargs)` creates.

    Example:
        torch.manual_seed(0)
        large = hpctrain.deferred_init(torch.nn.Linear, 1024, 1024)
        optimizer = torch.optim.AdamW(large.parameters())
        large, optimizer = hpctrain.distribute(large, optimizer, shard="parameters")
    """
    recorder = Recorder()
    states = random.getstate(), np.random.get_state()
    try:
        internals.require(internals.DEFERRED)
        with only_new_objects(), returning_freed_memory():
            with AsOnCPU(recorder), recorder:
                module = make(*args, **kwargs)
            if isinstance(module, torch.nn.Module):
                recorder.settle(module)
                allow_moves(module)
        return module
    except Exception as error:
        reason = str(recorder.failure or error)
    recorder.restore_generators()
    random.setstate(states[0])
    np.random.set_state(states[1])
    module = make(*args, **kwargs)
    whole = size(sum(its.nbytes for its in module.parameters()))
    note = f"each rank has first created the whole model ({whole}), because its function cannot be recorded: {reason}"
    object.__setattr__(module, _WHOLE, note)
    return module


@dataclass(frozen=True)
class _DeferredValues:
    """In the place of a `Recorder`, for one weight."""

    compute: Callable[[], torch.Tensor]
    checksum: int = 0

    def check_unchanged(self, tensor: torch.Tensor) -> None:
        """No code of a user sees it."""

    def give_memory(self, tensors: Sequence[torch.Tensor]) -> None:
        for tensor in tensors:
            exchange(tensor, self.compute().to(future_dtype(tensor)).contiguous())
            delattr(tensor, RECORDER)


def defer(weights: torch.Tensor, compute: Callable[[], torch.Tensor]) -> None:
    """Free a parameter: it is then like one of `deferred_init`, and gets the result of `compute` as its values."""
    exchange(weights, torch.empty(weights.shape, dtype=weights.dtype, device="meta"))
    setattr(weights, RECORDER, _DeferredValues(compute))


def read_ahead(parameters: Iterable[torch.Tensor]) -> None:
    """Compute the values of those that were passed to `defer` now. They stay in host memory until `materialize`."""
    for weights in filter(deferred_function, parameters):
        values = getattr(weights, RECORDER).compute().to(future_dtype(weights))
        setattr(weights, RECORDER, _DeferredValues(values.detach))


def materialize_as(weights: torch.Tensor, dtype: torch.dtype) -> None:
    """Let a parameter that was passed to `defer` get this dtype with its values. Its stand-ins keep the present one."""
    setattr(weights, _DTYPE, dtype)


def future_dtype(weights: torch.Tensor) -> torch.dtype:
    """Return the dtype that a weight has once it has its values."""
    return getattr(weights, _DTYPE, weights.dtype) if is_deferred(weights) else weights.dtype


def deferred_function(weights: torch.Tensor) -> object:
    """Return the function that `defer` got for a parameter that still waits for it; otherwise None."""
    return getattr(getattr(weights, RECORDER, None), "compute", None)


def deferred_values(weights: torch.Tensor) -> torch.Tensor:
    """Those of a parameter that was passed to `defer`, which stays without memory."""
    source: _DeferredValues = getattr(weights, RECORDER)
    return source.compute().to(weights.dtype)


def is_deferred(tensor: torch.Tensor) -> bool:
    """Whether it is a weight that has no memory yet, or only a stand-in."""
    return hasattr(tensor, RECORDER)


def allow_moves(module: torch.nn.Module) -> None:
    """Let `module.to(device)` only note the device of weights without memory: torch cannot copy them."""
    for tensor in module.parameters():
        if hasattr(tensor, RECORDER):
            vars(tensor).update({method: partial(_move, tensor, getattr(torch.Tensor, method)) for method in _MOVES})


def _move(tensor: torch.Tensor, method: Callable[..., torch.Tensor], *args: Any, **kwargs: Any) -> torch.Tensor:
    if not tensor.is_meta:
        return method(tensor, *args, **kwargs)
    moved = method(tensor.new_empty((0,) * tensor.ndim, device=device_of(tensor)), *args, **kwargs)
    if not moved.is_meta:
        setattr(tensor, _DEVICE, moved.device)
    # Another dtype or memory format is a change, which `check_unchanged` refuses.
    return torch.Tensor.to(tensor, moved.dtype, memory_format=kwargs.get("memory_format", torch.preserve_format))


def device_of(tensor: torch.Tensor) -> torch.device:
    """Its device; for a weight without memory, the one on which it will get it."""
    is_waiting = tensor.is_meta and hasattr(tensor, RECORDER)
    return getattr(tensor, _DEVICE, torch.device("cpu")) if is_waiting else tensor.device


def _end_moves(tensor: torch.Tensor) -> torch.device:
    """Undo `allow_moves`, and return `device_of`."""
    device = device_of(tensor)
    for name in (*_MOVES, _DEVICE):
        vars(tensor).pop(name, None)
    return device


def why_whole(module: torch.nn.Module) -> Sequence[str]:
    """The reason if `deferred_init` could not defer the weights of a module; otherwise empty."""
    return [its] if (its := getattr(module, _WHOLE, "")) else []


def random_numbers(tensor: torch.Tensor) -> int | None:
    """A hash of the operations that create a tensor without memory; None for other tensors.

    Raises ModelError if the tensor was changed since then, perhaps on this rank only.
    """
    recorder: Recorder | None = getattr(tensor, RECORDER, None)
    if recorder is None:
        return None
    recorder.check_unchanged(tensor)
    return recorder.checksum


def without_memory(module: torch.nn.Module) -> set[int]:
    """The `id` of each weight that has no memory yet."""
    return {id(its) for its in module.parameters() if hasattr(its, RECORDER)}


def stand_in(module: torch.nn.Module, dtype: torch.dtype | None = None) -> None:
    """Let a module without allocated weights compute with random weights that need very little memory, for checks.

    `dtype`: the dtype of the final weights. Element (i, j) of a weight is number 2 i + j of a short row. Raises
    ModelError if weights were changed since `deferred_init`.
    """
    generator = torch.Generator().manual_seed(0)
    stacks: dict[object, torch.Tensor] = {}
    for its in module.parameters():
        if its.is_meta and hasattr(its, RECORDER):
            getattr(its, RECORDER).check_unchanged(its)
            kind = its.shape, dtype or its.dtype, device_of(its)
            if its.ndim == 3 and len(its) > 1 and min(its.shape[1:]) >= _SMALLEST_EXPERT:
                if kind not in stacks:  # grouped_mm needs dense, aligned matrices, so layers of experts share one
                    stacks[kind] = _overlapping(*kind, (8, its.shape[2], 1), generator)
                exchange(its, stacks[kind])
            else:
                exchange(its, _overlapping(*kind, range(its.ndim, 0, -1), generator))


def _overlapping(
    shape: Sequence[int], dtype: torch.dtype, device: torch.device, strides: Sequence[int], generator: torch.Generator
) -> torch.Tensor:
    length = 1 + sum(stride * (number - 1) for stride, number in zip(strides, shape, strict=True))
    bound = 2 / sqrt(prod(shape[1:]))  # keeps the scale of activations, also through many layers
    row = torch.empty(length, dtype=dtype).uniform_(-bound, bound, generator=generator)
    return row.to(device).as_strided(shape, tuple(strides))


def is_stand_in(tensor: torch.Tensor) -> bool:
    """Whether it is a weight of `stand_in`, a copy or a part of one: its elements share a few numbers."""
    return library_of(tensor).is_overlapping(tensor)


@contextmanager
def in_dtypes(
    dtypes: Mapping[torch.Tensor, torch.dtype], is_compact: Callable[[torch.Tensor], bool] = is_stand_in
) -> Iterator[None]:
    """Context in which each of these tensors has the given dtype. Afterwards they have their former values.

    `is_compact` selects the stand-ins. They still take little memory, and those that shared it still do.
    """
    before = {tensor: tensor.data for tensor in dtypes}
    rows: dict[tuple[int, torch.dtype], torch.Tensor] = {}  # the few numbers that stand-ins repeat
    try:
        for tensor, dtype in dtypes.items():
            values = before[tensor]
            if is_compact(tensor):
                key = values.data_ptr(), dtype
                if key not in rows:
                    rows[key] = values.new_empty(0).set_(values.untyped_storage()).to(dtype)
                tensor.data = rows[key].as_strided(values.shape, values.stride(), values.storage_offset())
            else:
                tensor.data = values.to(dtype)
        yield
    finally:
        for tensor, values in before.items():
            tensor.data = values


class DenseStandIns(TorchFunctionMode):
    """Context in which a function that refuses the strides of a stand-in, as `view` may, gets a temporary copy."""

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        try:
            return function(*args, **kwargs or {})
        except RuntimeError:
            if not any(map(is_stand_in, tensors_in(args))):
                raise
        return function(*each_tensor(args, torch.Tensor.contiguous), **kwargs or {})


def move_with_stand_ins(module: torch.nn.Module, device: torch.device | str) -> None:
    """`module.to(device)`, which alone would give each stand-in the memory of the whole weight."""
    for weights in filter(is_deferred, module.parameters()):
        row = weights.detach().as_strided((weights.untyped_storage().nbytes() // weights.itemsize,), (1,))
        exchange(weights, row.to(device).as_strided(weights.shape, weights.stride()))
    module.to(device)


@contextmanager
def standing_in(module: torch.nn.Module) -> Iterator[None]:
    """Context in which the module can compute, with values of `stand_in`; afterwards, weights have no memory again."""
    waiting = [(its, its.detach()) for its in module.parameters() if its.is_meta and hasattr(its, RECORDER)]
    stand_in(module)
    try:
        yield
    finally:
        for its, before in waiting:
            if hasattr(its, RECORDER):
                exchange(its, before)


def leave_without_memory(tensor: torch.Tensor) -> None:
    """A weight that has no memory yet will get none: make it an ordinary tensor that repeats one number."""
    if RECORDER in vars(tensor):
        exchange(tensor, torch.zeros((), dtype=future_dtype(tensor), device=_end_moves(tensor)).expand(tensor.shape))
        delattr(tensor, RECORDER)


@returning_freed_memory()
def materialize(tensors: Iterable[torch.Tensor]) -> None:
    """Allocate weights that have no memory yet, or only a stand-in, with the values that immediate initialisation
    would give.
    """
    waiting: dict[Recorder, list[torch.Tensor]] = {}
    for tensor in tensors:
        if (recorder := getattr(tensor, RECORDER, None)) is None:
            continue
        if (device := _end_moves(tensor)).type == "cpu":
            waiting.setdefault(recorder, []).append(tensor)
        else:  # from the CPU's random numbers, with one weight at a time in host memory
            recorder.give_memory([tensor])
            exchange(tensor, tensor.detach().to(device))
    for recorder, weights in waiting.items():
        recorder.give_memory(weights)
