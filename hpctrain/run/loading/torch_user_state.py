"""`state_kept`: undoes what a call of the user's code does to the objects that it can reach.

It knows no class of any library, only where Python keeps state: in containers, attributes, closures and globals, in
arrays, and in random generators. It cannot undo what happens to an iterator or in another thread, so it names these.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType, ModuleType
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.global_generators import generator_state
from hpctrain.base.own_modules import is_library
from hpctrain.base.user_objects import (
    CONTAINERS,
    closure_of,
    content_of,
    dict_of,
    globals_of,
    undoing,
    walk,
    wrapped_by,
)
from hpctrain.run.loading.torch_checksum import checksum
from hpctrain.run.loading.torch_sampler_state import GENERATORS

_WRAPPERS = MethodType, BuiltinMethodType, MethodWrapperType, partial, property, staticmethod, classmethod
_SCALARS = {type(None), bool, int, float, str, bytes}
_LOCKS = type(threading.Lock()), type(threading.RLock())
_MOST_OBJECTS = 200_000
_MOST_ITEMS = 100  # the further items of a container are taken for data, and so are larger arrays
_SMALL_BYTES, _MOST_BYTES = 2**20, 2**25


@contextmanager
def state_kept(
    objects: Iterable[Any], *, seeds: bool = False, agree: Callable[[str], str] = str, only_on_error: bool = False
) -> Iterator[str]:
    """Context that gives the name of something that it will not restore; empty if it has found nothing.

    `seeds`: in it, generators draw the same numbers, however far they have got. `agree`: gets that name before
    any array is read, and returns the one to give. `only_on_error`: changes stay unless an exception ends it.
    """
    snapshot = _Snapshot(seeds)
    walk(objects, snapshot.add)
    try:
        obstacle = agree(snapshot.obstacle)
        yield snapshot.copy_arrays() or obstacle
        if only_on_error:
            snapshot.undo.clear()
    finally:
        for undo in snapshot.undo:
            with suppress(Exception):
                undo()


class ReachedState:
    """What some objects reach at one moment. Its `marks` differ from those of a later one if any of it has changed."""

    def __init__(self, objects: Iterable[Any]) -> None:
        self._reached = walk(objects, _Snapshot(seeds=False).add)  # kept, so that no other object gets one of their ids
        self.marks: list[int] = []
        for value in {id(value): value for value in self._reached}.values():
            if type(value) in CONTAINERS:
                self._reached += content_of(value)
            elif type(value) is np.ndarray or (type(value) in (torch.Tensor, torch.nn.Parameter) and value.is_cpu):
                with suppress(Exception):  # such as for a tensor without values
                    stride = 1 + value.nbytes // _MOST_BYTES
                    self.marks.append(checksum(value[::stride] if value.ndim else value))
        self.marks += map(id, self._reached)


class _Snapshot:
    def __init__(self, seeds: bool) -> None:
        self.undo: list[Callable[[], object]] = []
        self._arrays: list[Any] = []
        self.obstacle = ""
        self._seeds = seeds
        self._num_bytes = self._num_objects = 0

    def add(self, value: Any) -> Iterable[Any]:
        """Note the state of one object, and return those that it refers to."""
        self._num_objects += 1
        if self._num_objects > _MOST_OBJECTS:
            self.obstacle = f"over {_MOST_OBJECTS:,} objects"
            return ()
        try:
            return () if type(value) in _SCALARS else self._add(value)
        except Exception:  # a proxy or a lazy object may raise anything
            self.obstacle = f"a {type(value).__name__}"
            return ()

    def _add(self, value: Any) -> Iterable[Any]:
        kind = type(value)
        if issubclass(kind, GENERATORS) and kind is not random.SystemRandom:
            generator = generator_state(value)
            self.undo.append(partial(generator.set, generator.get()))
            if self._seeds and isinstance(value, np.random.Generator):
                generator.set(type(value.bit_generator)(0).state)
            elif self._seeds:
                (value.manual_seed if isinstance(value, torch.Generator) else value.seed)(0)
        elif kind in (torch.Tensor, torch.nn.Parameter, np.ndarray):
            self._add_array(value)
        elif kind is FunctionType and is_library(str(value.__globals__.get("__name__"))):
            return [vars(value).get("__wrapped__")]  # it may be a decorator
        elif parts := self._parts_of(value, kind):
            self.undo += undoing(value)
            return parts
        return ()

    def _parts_of(self, value: Any, kind: type) -> Sequence[Any]:
        """Return nothing for an object that is left alone."""
        if kind is FunctionType:
            outer = [*globals_of(value).values(), *closure_of(value).values()]
            return [*outer, value.__defaults__, value.__kwdefaults__, vars(value)]
        if issubclass(kind, _WRAPPERS):
            return wrapped_by(value)
        if issubclass(kind, type | ModuleType):
            module = value.__name__ if issubclass(kind, ModuleType) else value.__module__
            return () if is_library(str(module)) else [*vars(value).values(), *getattr(value, "__bases__", ())]
        if kind.__module__.startswith(("hpctrain.", "logging")):  # other threads use the objects of a run
            return ()
        attributes = dict.values(dict_of(value))
        has_slots = bool(getattr(kind, "__slots__", None)) and not is_library(kind.__module__)
        if hasattr(kind, "__next__") or has_slots or any(type(part) in _LOCKS for part in attributes):
            self.obstacle = f"a {kind.__name__}"
            return ()
        return [kind, *attributes, *content_of(value, _MOST_ITEMS)]

    def _add_array(self, array: Any) -> None:
        if torch.is_tensor(array) and (array.layout != torch.strided or array.is_meta or array.is_nested):
            return
        if array.nbytes < min(_SMALL_BYTES, _MOST_BYTES - self._num_bytes):
            self._num_bytes += array.nbytes
            self._arrays.append(array)

    def copy_arrays(self) -> str:
        """Note the values of the arrays that `add` has found. Returns the obstacle, if one cannot be copied."""
        for array in self._arrays:
            try:
                values = array.data.clone() if torch.is_tensor(array) else array.copy()
            except Exception:  # a full GPU must not prevent a save
                return f"a {type(array).__name__}"
            self.undo.append(partial(_restore_array, array, values))
        return ""


def _restore_array(array: Any, values: Any) -> None:
    """An unchanged one is not written: other processes may share it."""
    stored = array.data if torch.is_tensor(array) else array
    if not (stored == values).all():
        stored[...] = values
