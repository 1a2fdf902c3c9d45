"""`state_kept`, which undoes a trial call of a model or a task.

It knows where Python keeps state: in containers, attributes, closures and globals, in arrays, and in random generators.
It cannot undo what happens to an iterator, to a file or in another thread, so it names these.

A data set is never written to. Its flags describe files and large arrays, so setting them back would scale data twice,
or bring back a closed file.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import FunctionType
from typing import Any

import numpy as np
import torch

from hpctrain.arrays.global_generators import generator_state
from hpctrain.base.user_objects import (
    undoing,
    walk,
)
from hpctrain.torch_support.reachable import (
    MOST_OBJECTS,
    SCALARS,
    has_random_state,
    is_of_library,
    is_of_run,
    is_opaque,
    reached_from,
    references,
)

GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
_ARRAYS = torch.Tensor, torch.nn.Parameter, np.ndarray
_MOST_WEIGHT_BYTES, _MOST_BYTES = 2**20, 2**25  # of one parameter that is copied, and of all copies


def is_torch_dataset(value: Any) -> bool:
    """An object that only has the methods of one may be a replay buffer, which the model fills."""
    return issubclass(type(value), torch.utils.data.Dataset)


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
        if self._num_objects > MOST_OBJECTS:
            self.obstacle = f"over {MOST_OBJECTS:,} objects"
            return ()
        try:
            return () if type(value) in SCALARS else self._add(value)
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
        if hasattr(kind, "close") and hasattr(kind, "__exit__") and not is_of_run(kind):  # such as a file of h5py
            self.obstacle = f"a {kind.__name__}"
        self.add_generator_or_obstacle(value)
        parts = references(value)
        if parts and not (kind is FunctionType and is_of_library(value)):
            self.undo += undoing(value)
        return parts

    def add_generator_or_obstacle(self, value: Any) -> None:
        """These count inside of a data set too."""
        if has_random_state(value) and id(value) not in self._generators:
            self._generators[id(value)] = value
            generator = generator_state(value)
            self.undo.append(partial(generator.set, generator.get()))
        elif is_opaque(value):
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


def _restore_array(array: Any, values: Any) -> None:
    """An unchanged one is not written: other processes may share it."""
    stored = array.data if torch.is_tensor(array) else array
    if not (stored == values).all():
        stored[...] = values
