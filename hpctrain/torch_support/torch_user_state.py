"""What the code of a user can reach, and `state_kept`, which undoes a trial call of a model or a task.

It knows where Python keeps state: in containers, attributes, closures and globals, in arrays, and in random generators.
It cannot undo what happens to an iterator, to a file or in another thread, so it names these.

A data set is never written to. Its flags describe files and large arrays, so setting them back would scale data twice,
or bring back a closed file.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import count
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

GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
_WRAPPERS = MethodType, BuiltinMethodType, MethodWrapperType, partial, property, staticmethod, classmethod
_SCALARS = {type(None), bool, int, float, str, bytes}
_LOCKS = type(threading.Lock()), type(threading.RLock())
_MOST_OBJECTS = 200_000
MOST_NEAR = 20_000  # objects, for a search of what a data set holds besides its samples
_MOST_ITEMS = 100  # the further items of a container are taken for data
_ARRAYS = torch.Tensor, torch.nn.Parameter, np.ndarray
_MOST_WEIGHT_BYTES, _MOST_BYTES = 2**20, 2**25  # of one parameter that is copied, and of all copies


def references(value: Any) -> Sequence[Any]:
    """Return the objects that code can reach through this one; nothing for one that is left alone."""
    kind = type(value)
    if kind in _SCALARS or kind in _ARRAYS or issubclass(kind, GENERATORS):
        return ()
    if kind is FunctionType and _is_of_library(value):
        return [vars(value).get("__wrapped__")]  # it may be a decorator
    if kind is FunctionType:
        outer = [*globals_of(value).values(), *closure_of(value).values()]
        return [*outer, value.__defaults__, value.__kwdefaults__, vars(value)]
    if issubclass(kind, _WRAPPERS):
        return wrapped_by(value)
    if issubclass(kind, type | ModuleType):
        module = value.__name__ if issubclass(kind, ModuleType) else value.__module__
        return () if is_library(str(module)) else [*vars(value).values(), *getattr(value, "__bases__", ())]
    if _is_of_run(kind) or _is_opaque(value):
        return ()
    return [kind, *dict.values(dict_of(value)), *content_of(value, _MOST_ITEMS)]


def reached_from(
    roots: Iterable[Any], follow: Callable[[Any], Iterable[Any]] = references, most: int = _MOST_OBJECTS
) -> list[Any]:
    """Return what they lead to, as `walk` does, but within a limit."""
    counter = count()

    def within_limit(value: Any) -> Iterable[Any]:
        with suppress(Exception):  # a proxy or a lazy object may raise anything
            if next(counter) < most:
                return follow(value)
        return ()

    return walk(roots, within_limit)


def is_dataset(value: Any) -> bool:
    """Return whether it is a Dataset of torch, or an object that acts as one."""
    kind = type(value)
    if issubclass(kind, (*CONTAINERS, *_ARRAYS, *_SCALARS, Mapping, torch.nn.Module)):
        return False
    return issubclass(kind, torch.utils.data.Dataset) or (hasattr(kind, "__getitem__") and hasattr(kind, "__len__"))


def is_torch_dataset(value: Any) -> bool:
    """An object that only has the methods of one may be a replay buffer, which the model fills."""
    return issubclass(type(value), torch.utils.data.Dataset)


def own_generators(dataset: Any) -> list[Any]:
    """Return the random generators that it can reach, except the global ones."""
    generators = {id(value): value for value in reached_from([dataset], most=MOST_NEAR) if _has_random_state(value)}
    for generator in (*wrapped_by(random.random), *wrapped_by(np.random.rand), torch.default_generator):
        generators.pop(id(generator), None)
    return [*generators.values()]


@contextmanager
def own_generators_kept(dataset: Any) -> Iterator[None]:
    """Context for reading samples that training does not use."""
    with ExitStack() as undo:
        for generator in map(generator_state, own_generators(dataset)):
            undo.callback(generator.set, generator.get())
        yield


@contextmanager
def state_kept(
    objects: Iterable[Any],
    *,
    seeds: bool = False,
    agree: Callable[[str], str] = str,
    only_on_error: bool = False,
    is_data: Callable[[Any], bool] = is_torch_dataset,
) -> Iterator[str]:
    """Context that gives the name of something that it will not restore; empty if it has found nothing.

    `seeds`: in it, generators draw the same numbers, however far they have got. `agree`: gets that name before
    any array is read, and returns the one to give. `only_on_error`: changes stay unless an exception ends it.
    `is_data`: whether an object is left alone.
    """
    snapshot = _Snapshot(is_data)
    walk(objects, snapshot.add)
    for value in reached_from(snapshot.datasets):
        snapshot.add_generator_or_obstacle(value)
    try:
        if seeds:
            snapshot.seed_generators()
        obstacle = agree(snapshot.obstacle)
        yield snapshot.copy_arrays() or obstacle
        if only_on_error:
            snapshot.undo.clear()
    finally:
        for undo in snapshot.undo:
            with suppress(Exception):
                undo()


class _Snapshot:
    def __init__(self, is_data: Callable[[Any], bool]) -> None:
        self._is_data = is_data
        self.undo: list[Callable[[], object]] = []
        self.datasets: list[Any] = []
        self.obstacle = ""
        self._arrays: list[Any] = []
        self._generators: dict[int, Any] = {}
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
        if self._is_data(value):
            self.datasets.append(value)
            return ()
        if kind in _ARRAYS:
            self._add_array(value)
        if hasattr(kind, "close") and hasattr(kind, "__exit__") and not _is_of_run(kind):  # such as a file of h5py
            self.obstacle = f"a {kind.__name__}"
        self.add_generator_or_obstacle(value)
        parts = references(value)
        if parts and not (kind is FunctionType and _is_of_library(value)):
            self.undo += undoing(value)
        return parts

    def add_generator_or_obstacle(self, value: Any) -> None:
        """These count inside of a data set too."""
        if _has_random_state(value) and id(value) not in self._generators:
            self._generators[id(value)] = value
            generator = generator_state(value)
            self.undo.append(partial(generator.set, generator.get()))
        elif _is_opaque(value):
            self.obstacle = f"a {type(value).__name__}"

    def seed_generators(self) -> None:
        for generator in self._generators.values():
            if isinstance(generator, np.random.Generator):
                generator.bit_generator.state = type(generator.bit_generator)(0).state
            elif isinstance(generator, torch.Generator):
                generator.manual_seed(0)
            else:
                with suppress(TypeError):  # a RandomState can seed only its default kind of bits
                    generator.seed(0)

    def _add_array(self, array: Any) -> None:
        if torch.is_tensor(array) and (array.layout != torch.strided or array.is_meta or array.is_nested):
            return
        if type(array) is torch.nn.Parameter and array.nbytes >= _MOST_WEIGHT_BYTES:
            return
        if self._num_bytes + array.nbytes < _MOST_BYTES:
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


def _is_of_library(function: FunctionType) -> bool:
    return is_library(str(function.__globals__.get("__name__")))


def _is_of_run(kind: type) -> bool:
    """Other threads use such objects."""
    return str(kind.__module__).startswith(("hpctrain.", "logging"))


def _has_random_state(value: Any) -> bool:
    return issubclass(type(value), GENERATORS) and type(value) is not random.SystemRandom


def _is_opaque(value: Any) -> bool:
    """Whether it is an iterator, has slots, or is shared with other threads."""
    kind = type(value)
    if kind in _SCALARS or issubclass(kind, type | ModuleType) or _is_of_run(kind):
        return False
    has_slots = bool(getattr(kind, "__slots__", None)) and not is_library(str(kind.__module__))
    has_lock = any(type(part) in _LOCKS for part in [*dict.values(dict_of(value))])
    return hasattr(kind, "__next__") or has_slots or has_lock


def _restore_array(array: Any, values: Any) -> None:
    """An unchanged one is not written: other processes may share it."""
    stored = array.data if torch.is_tensor(array) else array
    if not (stored == values).all():
        stored[...] = values
