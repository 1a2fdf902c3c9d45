"""The state of a user's sampler. Few have a `state_dict()`, so it is taken from their attributes."""

from __future__ import annotations

import random
from collections import UserList, deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import copy, deepcopy
from operator import length_hint
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from hpctrain.arrays.global_generators import Stateful
from hpctrain.run.saving.stateful import stateful
from hpctrain.torch_support.torch_user_state import GENERATORS

_SCALARS = {type(None), bool, int, float, str, np.int64, np.int32, np.float64, np.float32, np.bool_}
_DEEPEST = 4


class SamplerState:
    """Takes and loads snapshots of a sampler and of the samplers that it wraps."""

    def __init__(self, sampler: Any, dataset: Any) -> None:
        self._sampler = sampler
        if type(sampler) is list:  # as an attribute, it is saved if the script shuffles it
            self._sampler = UserList()
            self._sampler.data = sampler
        self._dataset = dataset
        self._originals = {path: value for path, _, _, value in self.attributes()}
        self._baseline: dict[str, Any] = {}

    def set_baseline(self) -> None:
        """Leave values out of snapshots while they are as now, because a resumed script makes them again."""
        self._baseline = self._values()

    def set_baseline_of_long_values(self, length: int) -> None:
        """The same only for containers and arrays with more entries than this."""
        self._baseline = {path: entry for path, entry in self._values().items() if length_hint(entry[0]) > length}

    def is_data(self, value: Any) -> bool:
        """Return whether a sampler only refers to this value, which is then neither copied nor saved."""
        return value is self._dataset or isinstance(value, Dataset | DataLoader | torch.nn.Module)

    def parts(self) -> dict[str, Any]:
        """Return the sampler, and the samplers, iterators and generators in it, by their paths."""
        return dict(self._parts(self._sampler, "sampler", _DEEPEST))

    def _parts(self, value: Any, path: str, depth: int) -> Iterator[tuple[str, Any]]:
        if depth < 0 or self.is_data(value) or hasattr(value, "shape") or isinstance(value, type):
            return
        children: Any = ()
        if isinstance(value, GENERATORS):
            yield path, value
        elif isinstance(value, dict):
            children = value.items()
        elif isinstance(value, list | tuple):
            if value and type(value[0]) not in {*_SCALARS, list, tuple}:  # lists of indices are long
                children = enumerate(value)
        elif isinstance(value, Iterator) or (hasattr(value, "__iter__") and hasattr(value, "__dict__")):
            yield path, value
            children = getattr(value, "__dict__", {}).items()
        for name, child in children:
            if type(child) not in _SCALARS and name != "data_source":
                yield from self._parts(child, f"{path}.{name}", depth - 1)

    def attributes(self) -> Iterator[tuple[str, Any, str, Any]]:
        """Yield the path, the owner, the name and the value of each attribute of the samplers."""
        for path, part in self.parts().items():
            if not isinstance(part, GENERATORS):
                for name, value in [*getattr(part, "__dict__", {}).items()]:
                    yield f"{path}.{name}", part, name, value

    def generators(self) -> dict[str, Stateful]:
        """Return the random generators that belong to the sampler, by their paths."""
        return {
            path: stateful(path, part)
            for path, part in self.parts().items()
            if isinstance(part, GENERATORS)
            and not isinstance(part, random.SystemRandom)
            and part is not torch.default_generator
        }

    def snapshot(self) -> dict[str, Any]:
        """Return a copy of the state, which a checkpoint can hold."""
        changed = {path: entry for path, entry in self._values().items() if not same(entry, self._baseline.get(path))}
        return {"values": changed, "states": self._states()}

    def load(self, snapshot: Mapping[str, Any]) -> None:
        """Put the sampler into the state of a snapshot."""
        values = {**self._baseline, **snapshot["values"]}
        self._load_values(values, snapshot["states"])
        present = self._states()
        for path, part in self._stateful_parts().items():
            if path in snapshot["states"] and not same(present.get(path), snapshot["states"][path]):
                part.set(deepcopy(snapshot["states"][path]))
        # load_state_dict() may have told the sampler to skip samples in its next pass.
        self._load_values(values, snapshot["states"])

    def _stateful_parts(self) -> dict[str, Stateful]:
        samplers = {
            path: stateful(path, part)
            for path, part in self.parts().items()
            if hasattr(part, "state_dict") and hasattr(part, "load_state_dict")
        }
        return {**samplers, **self.generators()}

    def _states(self) -> dict[str, Any]:
        states = {}
        for path, part in self._stateful_parts().items():
            with suppress(AttributeError, TypeError):  # some have none before their first pass, or need arguments
                states[path] = deepcopy(part.get())
        return states

    def _values(self) -> dict[str, Any]:
        """Return a copy of each plain attribute, and whether it is still the container that the sampler began with."""
        values = {}
        for path, _, name, value in self.attributes():
            if name != "data_source" and not self.is_data(value):
                is_mutable = isinstance(value, list | dict | np.ndarray | torch.Tensor)
                with suppress(TypeError):
                    values[path] = (_plain_copy(value), is_mutable and value is self._originals.get(path))
        return values

    def _load_values(self, values: Mapping[str, Any], states: Mapping[str, Any]) -> None:
        parts = self.parts()
        present = self._values()
        for path in {*present, *values} - {*states}:
            owner, _, name = path.rpartition(".")
            if owner not in parts or same(present.get(path), values.get(path)):
                continue
            attributes = vars(parts[owner])
            if path in values:
                value, is_original = values[path]
                attributes[name] = _plain_copy(value)
                if is_original:  # the script may hold it too, and change it in place
                    attributes[name] = _filled(self._originals.get(path), attributes[name])
            elif path not in self._originals:
                del attributes[name]


def same(first: Any, second: Any) -> bool:
    """Return whether two nests of numbers and arrays are equal."""
    if type(first) is not type(second):
        return False
    if isinstance(first, torch.Tensor):
        return torch.equal(first.cpu(), second.cpu())
    if isinstance(first, np.ndarray):
        return np.array_equal(first, second)
    if isinstance(first, dict):
        return same([*first.items()], [*second.items()])
    if isinstance(first, list | tuple | deque) and not {*map(type, first), *map(type, second)} <= _SCALARS:
        return len(first) == len(second) and all(map(same, first, second))
    return bool(first == second)


def _plain_copy(value: Any) -> Any:
    """Raises TypeError unless the value consists of numbers, texts and arrays."""
    if type(value) in _SCALARS:
        return value
    if isinstance(value, torch.Tensor) and value.layout == torch.strided:
        return value.detach().clone()
    if type(value) is np.ndarray and value.dtype.kind in "biuf":
        return value.copy()
    if type(value) in (list, tuple, set, deque):
        if {*map(type, value)} <= _SCALARS:
            return copy(value)
        return type(value)(map(_plain_copy, value))
    if isinstance(value, dict):
        copied = copy(value)
        for key, item in value.items():
            copied[_plain_copy(key)] = _plain_copy(item)
        return copied
    raise TypeError(type(value).__name__)


def _filled(container: Any, content: Any) -> Any:
    """Return the container with this content, or the content itself if it does not fit."""
    if type(container) is not type(content) or getattr(container, "shape", ()) != getattr(content, "shape", ()):
        return content
    if same(container, content):
        return container
    if isinstance(container, dict):
        container.clear()
        container.update(content)
    elif isinstance(container, torch.Tensor):
        container.detach().copy_(content)
    else:
        container[:] = content
    return container
