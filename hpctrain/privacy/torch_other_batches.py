"""Tests whether the samples of a loop influence each other, from the loader to the losses.

The body of a loop cannot be called again, and autograd does not see what happens to inputs, targets and detached
values. So each torch function that gets a value of the batch is also called with that value of some other batches.

This is a test, not a proof: it loses track of values that pass through NumPy or Python's arithmetic.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from hpctrain.arrays.global_generators import global_generators
from hpctrain.arrays.nest import arrays_in, map_arrays
from hpctrain.torch_support.torch_autograd import eager


def rounding_of(values: torch.Tensor) -> float:
    """The relative difference that another batch may cause by rounding alone."""
    if torch.is_autocast_enabled(values.device.type) or values.itemsize < 4:
        return 3e-2
    return 5e-3 if values.is_cuda else 1e-4


class OtherBatches(TorchFunctionMode):
    """Follows the values of a batch from `start` until `would_change` or `stop`."""

    def __init__(self) -> None:
        super().__init__()
        self._kept_rows: list[slice] = []
        self._others: dict[int, list[Any]] = {}  # by the id of a value, that of each batch; None if it is unknown
        self._references: list[Any] = []
        self._rounding = 0.0
        self._until_stop = ExitStack()

    def start(self, batch: Any, others: Sequence[tuple[Any, slice]]) -> None:
        """`others`: batches that have only samples of `batch`, each with the rows that it has in the same place."""
        others = [(batch, slice(None)), *others]  # a copy shows whether all that the loop does was followed
        self._kept_rows = [kept for _, kept in others]
        self._note(batch, [map_arrays(other, torch.clone, torch.is_tensor) for other, _ in others])
        self._until_stop.enter_context(self)

    def stop(self) -> None:
        """Leave the mode. `would_change` cannot, because the loop may call it inside of another one."""
        self._others.clear()
        self._references.clear()
        self._until_stop.close()

    def would_change(self, losses: torch.Tensor, buffers: Iterable[torch.Tensor]) -> bool:
        """Whether a sample has another loss in one of the batches, or a buffer has other values."""
        others, self._others = self._others, {}
        for buffer in buffers:
            if id(buffer) in others:
                of_copy, *values = others[id(buffer)]
                if any(_is_comparable(of_copy, other) and not of_copy.equal(other) for other in values):
                    return True
        if id(losses) not in others:
            return False
        tolerance = self._rounding * losses.detach().abs().max()

        def differs(other: torch.Tensor | None, kept: slice) -> bool:
            if other is None or other.shape != losses.shape:
                return False
            is_close = (other[:, None] - losses.detach()).abs() <= tolerance
            is_only_reordered = is_close.any(1).all()
            return not (is_close.diagonal()[kept].all() or is_only_reordered)

        copy_differs, *others_differ = map(differs, others[id(losses)], self._kept_rows)
        return any(others_differ) and not copy_differs

    @eager
    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = getattr(function, "__name__", "")
        communicates = str(getattr(function, "__module__", "")).startswith("torch.distributed")
        if (
            communicates
            or name in ("backward", "grad")
            or not any(id(value) in self._others for value in _values_in((args, kwargs)))
        ):
            return function(*args, **kwargs)
        target = _changed_in_place(name, args, kwargs)
        for tensor in _values_in(target):
            if id(tensor) not in self._others:
                self._note(tensor, [tensor.detach().clone() for _ in self._kept_rows])

        generators = [generator for name, generator in global_generators().items() if name in ("torch", "cuda")]
        before = [generator.get() for generator in generators]
        result = function(*args, **kwargs)
        made = result if target is None else target
        if not _values_in(made) or kwargs.get("generator") is not None:
            return result
        after = [generator.get() for generator in generators]
        is_random = not all(map(torch.equal, before, after))

        def set_generators(states: list[torch.Tensor]) -> None:
            for generator, state in zip(generators, states, strict=True):
                generator.set(state)

        results = []
        for number in range(len(self._kept_rows)):
            set_generators(before)
            results.append(self._call(number, function, (args, kwargs, target), is_random=is_random))
        set_generators(after)
        self._note(made, results)
        return result

    def _call(self, number: int, function: Callable[..., Any], arguments: Any, *, is_random: bool) -> Any:
        """The result of a function for one of the other batches; None if that is unknown."""

        def replaced(value: Any) -> Any:
            if id(value) not in self._others:
                return value
            other = self._others[id(value)][number]
            # With another shape, the kept rows would get other random numbers.
            if other is None or (is_random and not _is_comparable(value, other)):
                raise LookupError
            return other

        try:
            args, kwargs, target = map_arrays(arguments, replaced, _is_value)
            with torch.no_grad(), warnings.catch_warnings(action="ignore"):
                result = function(*args, **kwargs)
        except Exception:  # Python may have computed sizes that only fit the real batch
            return None
        return result if target is None else target

    def _note(self, nest: Any, other_nests: Sequence[Any]) -> None:
        values = _values_in(nest)
        of_batches = [_values_in(other) for other in other_nests]
        for index, value in enumerate(values):
            others = [of_batch[index] if len(of_batch) == len(values) else None for of_batch in of_batches]
            if any(_shares_memory(value, other) for other in others):  # such as weights.expand_as(inputs)
                continue
            self._others[id(value)] = others
            self._references.append(self._reference(value))
            if torch.is_tensor(value) and value.is_floating_point():
                self._rounding = max(self._rounding, rounding_of(value))

    def _reference(self, value: Any) -> Any:
        """While the result exists, no new object is mistaken for this value by its id."""
        key = id(value)
        return weakref.ref(value, lambda _: self._others.pop(key, None)) if torch.is_tensor(value) else value


def _is_value(value: Any) -> bool:
    """A float may be the result of `item()`."""
    return isinstance(value, torch.Tensor | float)


def _values_in(nest: Any) -> list[Any]:
    return [*arrays_in(nest, _is_value)]


def _shares_memory(value: Any, other: Any) -> bool:
    try:
        return bool(value.untyped_storage().data_ptr() == other.untyped_storage().data_ptr() != 0)
    except (AttributeError, RuntimeError):  # floats and sparse tensors have no storage
        return value is other


def _is_comparable(value: Any, other: Any) -> bool:
    return value is not None and other is not None and getattr(value, "shape", ()) == getattr(other, "shape", ())


def _changed_in_place(name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """The argument that a function of this name writes to, or None."""
    operators = ("__setitem__", "__set__", "__iand__", "__ior__", "__ixor__", "__ilshift__", "__irshift__")
    if args and (name in operators or (name.endswith("_") and not name.endswith("__"))):
        return args[0]
    return kwargs.get("out")
