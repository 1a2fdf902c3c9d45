"""Keeps a canary from changing the user's objects, and from depending on how far their generators have got."""

from __future__ import annotations

import random
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import ModuleType
from typing import Any

import numpy as np
import torch

from hpctrain.run.saving.stateful import stateful
from hpctrain.torch_support.tracing.torch_snapshot import unchanged

_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
_MOST_DEPTH = 6  # e.g. a subset, its data set, its transform, a list, and one of its steps
_MOST_ITEMS = 32  # a longer list or dict has data
_SMALL_BYTES = 2**20


def own_generators(holders: Iterable[Any]) -> list[Any]:
    """The generators in the attributes of these objects, at some depth, and among the globals of their files."""
    level = [*holders]
    for name in {type(holder).__module__ for holder in level} & sys.modules.keys():
        level += filter(_is_generator, vars(sys.modules[name]).values())
    found: dict[int, Any] = {}
    for _ in range(_MOST_DEPTH + 1):
        new = {id(value): value for value in level if id(value) not in found}
        found |= new
        level = [part for value in new.values() for part in _parts(value)]
    return [*filter(_is_generator, found.values())]


def _is_generator(value: Any) -> bool:
    """Only types are asked, here and below: a proxy or a lazy object may raise anything."""
    return issubclass(type(value), _GENERATORS) and type(value) is not random.SystemRandom


def _parts(value: Any) -> list[Any]:
    kind = type(value)
    parts: Iterable[Any] = ()
    if kind in (list, tuple, dict) and len(value) <= _MOST_ITEMS:
        parts = value.values() if kind is dict else value
    elif kind.__dictoffset__ and not issubclass(kind, type | ModuleType):
        with suppress(AttributeError):
            parts = object.__getattribute__(value, "__dict__").values()
    # Other threads may be using the generators of a run.
    return [part for part in parts if not str(type(part).__module__).startswith("hpctrain.")]


@contextmanager
def generators_seeded(generators: Iterable[Any], seed: int) -> Iterator[None]:
    """Context in which they draw from this seed. Afterwards they are as before."""
    with ExitStack() as undo:
        for generator in generators:
            state = stateful("generator", generator)
            undo.callback(state.set, state.get())
            if isinstance(generator, torch.Generator):
                generator.manual_seed(seed)
            elif isinstance(generator, np.random.Generator):
                state.set(type(generator.bit_generator)(seed).state)
            elif isinstance(generator, random.Random) or isinstance(state.get(), tuple):  # else NumPy takes no seed
                generator.seed(seed)
        yield


@contextmanager
def attributes_kept(task: object) -> Iterator[None]:
    """A task may count its batches, collect their results, or keep running statistics."""
    attributes = vars(task)
    with ExitStack() as undo:
        for value in [attributes, *attributes.values()]:
            if isinstance(value, list):
                undo.callback(value.__delitem__, slice(len(value), None))
            elif value is attributes or (type(value) in (dict, defaultdict, Counter) and len(value) <= _MOST_ITEMS):
                undo.callback(_refill, value, {**value})
            elif isinstance(value, torch.nn.Module):
                undo.enter_context(unchanged(value))
            elif type(value) is torch.Tensor and value.layout == torch.strided and value.nbytes < _SMALL_BYTES:
                undo.callback(_put_back, value, value.detach().clone(), value._version)
        yield


def _refill(mapping: dict[Any, Any], content: dict[Any, Any]) -> None:
    mapping.clear()
    for key, value in content.items():  # the `update` of a Counter would add
        mapping[key] = value


def _put_back(tensor: torch.Tensor, values: torch.Tensor, version: int) -> None:
    if tensor._version != version:
        tensor.detach().copy_(values)
