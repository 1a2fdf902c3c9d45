"""What the code of a user can reach through an object: its containers, attributes, closures and globals."""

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

from hpctrain.arrays.global_generators import generator_state
from hpctrain.base.own_modules import is_library
from hpctrain.base.user_objects import CONTAINERS, closure_of, content_of, dict_of, globals_of, walk, wrapped_by
from hpctrain.torch_support.loaded import from_torch

_WRAPPERS = MethodType, BuiltinMethodType, MethodWrapperType, partial, property, staticmethod, classmethod
SCALARS = {type(None), bool, int, float, str, bytes}
_LOCKS = type(threading.Lock()), type(threading.RLock())
MOST_OBJECTS = 200_000
MOST_NEAR = 20_000  # objects, for a search of what a data set holds besides its samples
_MOST_ITEMS = 100  # the further items of a container are taken for data
_CACHES_OF_PYTHON = "__slotnames__", "__annotations_cache__"  # a class gets the first when an instance is pickled


def references(value: Any) -> Sequence[Any]:
    """Return the objects that code can reach through this one; nothing for one that is left alone."""
    kind = type(value)
    if kind in SCALARS or kind in _array_classes() or issubclass(kind, _generator_classes()):
        return ()
    if kind is FunctionType and is_of_library(value):
        return [vars(value).get("__wrapped__")]  # it may be a decorator
    if kind is FunctionType:
        outer = [*globals_of(value).values(), *closure_of(value).values()]
        return [*outer, value.__defaults__, value.__kwdefaults__, vars(value)]
    if issubclass(kind, _WRAPPERS):
        return wrapped_by(value)
    if issubclass(kind, type | ModuleType):
        module = value.__name__ if issubclass(kind, ModuleType) else value.__module__
        if is_library(str(module)):
            return ()
        members = [member for name, member in [*vars(value).items()] if name not in _CACHES_OF_PYTHON]
        return [*members, *getattr(value, "__bases__", ())]
    if is_of_run(kind) or is_opaque(value):
        return ()
    return [kind, *dict.values(dict_of(value)), *content_of(value, _MOST_ITEMS)]


def reached_from(
    roots: Iterable[Any], follow: Callable[[Any], Iterable[Any]] = references, most: int = MOST_OBJECTS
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
    if issubclass(kind, (*CONTAINERS, *_array_classes(), *SCALARS, Mapping, *from_torch("nn.Module"))):
        return False
    has_methods = hasattr(kind, "__getitem__") and hasattr(kind, "__len__")
    return has_methods or issubclass(kind, from_torch("utils.data.Dataset"))


def own_generators(dataset: Any) -> list[Any]:
    """Return the random generators that it can reach, except the global ones."""
    generators = {id(value): value for value in reached_from([dataset], most=MOST_NEAR) if has_random_state(value)}
    for generator in (*wrapped_by(random.random), *wrapped_by(np.random.rand), *from_torch("default_generator")):
        generators.pop(id(generator), None)
    return [*generators.values()]


@contextmanager
def own_generators_kept(dataset: Any) -> Iterator[None]:
    """Context for reading samples that training does not use."""
    with ExitStack() as undo:
        for generator in map(generator_state, own_generators(dataset)):
            undo.callback(generator.set, generator.get())
        yield


def is_of_library(function: FunctionType) -> bool:
    """Return whether it is not the user's own code."""
    return is_library(str(function.__globals__.get("__name__")))


def is_of_run(kind: type) -> bool:
    """Return whether it is a class of hpctrain or of logging. Other threads use such objects."""
    return str(kind.__module__).startswith(("hpctrain.", "logging"))


def has_random_state(value: Any) -> bool:
    """Return whether it is a random generator whose state can be read and set."""
    return issubclass(type(value), _generator_classes()) and type(value) is not random.SystemRandom


def is_opaque(value: Any) -> bool:
    """Whether it is an iterator, has slots, or is shared with other threads."""
    kind = type(value)
    if kind in SCALARS or issubclass(kind, type | ModuleType) or is_of_run(kind):
        return False
    has_slots = bool(getattr(kind, "__slots__", None)) and not is_library(str(kind.__module__))
    has_lock = any(type(part) in _LOCKS for part in [*dict.values(dict_of(value))])
    return hasattr(kind, "__next__") or has_slots or has_lock


def _array_classes() -> tuple[type, ...]:
    return np.ndarray, *from_torch("Tensor", "nn.Parameter")


def _generator_classes() -> tuple[type, ...]:
    return random.Random, np.random.Generator, np.random.RandomState, *from_torch("Generator")
