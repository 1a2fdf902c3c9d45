"""`state_kept`: undoes what a call of the user's code does to the objects that it can reach.

It knows no class of any library, only where Python keeps state: in containers, attributes, closures and globals, in
arrays, and in random generators. It cannot undo what happens to an iterator or in another thread, so it names these.
"""

from __future__ import annotations

import random
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import chain
from operator import is_
from types import BuiltinMethodType, CellType, FunctionType, MethodType, MethodWrapperType, ModuleType
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.global_generators import generator_state
from hpctrain.base.own_modules import is_library
from hpctrain.base.user_objects import global_names
from hpctrain.run.loading.torch_checksum import checksum
from hpctrain.run.loading.torch_sampler_state import GENERATORS

_CONTAINERS = OrderedDict, dict, list, deque, set, tuple
_WRAPPERS = MethodType, BuiltinMethodType, MethodWrapperType, partial, property, staticmethod, classmethod
_WRAPPED = "__self__", "__func__", "func", "args", "keywords", "fget"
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
    snapshot.walk(objects)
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
        self._reached = _Snapshot(seeds=False).walk(objects)  # kept, so that no other object gets one of their ids
        self.marks: list[int] = []
        for value in {id(value): value for value in self._reached}.values():
            if type(value) in _CONTAINERS:
                self._reached += _content(type(value), value)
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
        self._num_bytes = 0

    def walk(self, objects: Iterable[Any]) -> list[Any]:
        """Add all that these objects reach, and return it: each object as often as it is referred to."""
        reached, seen = [*objects], set[int]()
        for value in reached:  # it grows
            if len(seen) == _MOST_OBJECTS:
                self.obstacle = f"over {_MOST_OBJECTS:,} objects"
                break
            if id(value) not in seen:
                seen.add(id(value))
                try:
                    reached.extend(self.add(value))
                except Exception:  # a proxy or a lazy object may raise anything
                    self.obstacle = f"a {type(value).__name__}"
        return reached

    def add(self, value: Any) -> Iterable[Any]:
        """Note the state of one object, and return those that it refers to."""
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
        elif kind is CellType:
            with suppress(ValueError):  # it is empty
                self.undo.append(partial(setattr, value, "cell_contents", value.cell_contents))
                return [value.cell_contents]
        elif kind is FunctionType:
            return self._add_function(value)
        elif issubclass(kind, _WRAPPERS):
            return [getattr(value, name, None) for name in _WRAPPED]
        elif issubclass(kind, type | ModuleType):
            if not is_library(str(value.__name__ if issubclass(kind, ModuleType) else value.__module__)):
                self.undo.append(partial(_restore_attributes, value, {**vars(value)}))
                return [*vars(value).values(), *getattr(value, "__bases__", ())]
        elif not kind.__module__.startswith(("hpctrain.", "logging")):  # other threads use the objects of a run
            return self._add_instance(value, kind)
        return ()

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

    def _add_function(self, function: FunctionType) -> Iterable[Any]:
        if is_library(str(function.__globals__.get("__name__"))):
            return [vars(function).get("__wrapped__")]  # it may be a decorator
        self.undo.append(partial(_refill, dict, function.__globals__, _content(dict, function.__globals__)))
        used = map(function.__globals__.get, global_names(function.__code__))
        return [*used, function.__closure__, function.__defaults__, function.__kwdefaults__, vars(function)]

    def _add_instance(self, value: Any, kind: type) -> Iterable[Any]:
        attributes = object.__getattribute__(value, "__dict__") if kind.__dictoffset__ else {}
        has_slots = bool(getattr(kind, "__slots__", None)) and not is_library(kind.__module__)
        if hasattr(kind, "__next__") or has_slots or any(type(part) in _LOCKS for part in attributes.values()):
            self.obstacle = f"a {kind.__name__}"
            return ()
        parts = [kind, *attributes.values()]
        if kind.__dictoffset__:
            self.undo.append(partial(_refill, dict, attributes, _content(dict, attributes)))
        if base := next((base for base in _CONTAINERS if issubclass(kind, base)), None):
            content = _content(base, value)
            self.undo.append(partial(_refill, base, value, content))
            parts += content[: 2 * _MOST_ITEMS if issubclass(base, dict) else _MOST_ITEMS]
        return parts


def _content(base: Any, container: Any) -> list[Any]:
    """Its items; of a dict, each key and its value. The methods of a subclass may mean something else."""
    return [*chain.from_iterable(base.items(container))] if issubclass(base, dict) else [*base.__iter__(container)]


def _refill(base: Any, container: Any, content: list[Any]) -> None:
    present = _content(base, container)
    if len(present) == len(content) and all(map(is_, present, content)):
        return
    if issubclass(base, dict):
        before = dict(zip(content[::2], content[1::2], strict=True))
        if present[::2] != content[::2]:
            for key in present[::2] if base is OrderedDict else {*present[::2]} - before.keys():
                base.__delitem__(container, key)
        for key, value in before.items():
            base.__setitem__(container, key, value)
    else:
        base.clear(container)
        (base.update if base is set else base.extend)(container, content)


def _restore_attributes(holder: Any, before: dict[str, Any]) -> None:
    for name in vars(holder).keys() - before.keys():
        delattr(holder, name)
    for name, value in before.items():
        if vars(holder).get(name) is not value:
            setattr(holder, name, value)


def _restore_array(array: Any, values: Any) -> None:
    """An unchanged one is not written: other processes may share it."""
    stored = array.data if torch.is_tensor(array) else array
    if not (stored == values).all():
        stored[...] = values
