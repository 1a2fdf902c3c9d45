"""`SlotSearch`: finds the variables that could hold state of a training, from its trainer, model and callbacks.

It follows attributes, containers, and the globals and closures that the script's own functions use. It runs no code of
the script, and asks only for types: a proxy or a lazy object may raise anything.

One `Budget` bounds a search. It goes breadth first, but objects that have many siblings in containers wait for all
others, because they tend to be data. Layers and code cost no objects: there are only as many as the script has defined.
"""

from __future__ import annotations

import io
import random
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, is_dataclass, replace
from enum import Enum
from functools import partial
from heapq import heappop, heappush
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Literal

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, IterableDataset

from hpctrain.adopt.code_origin import functions_of, is_of_library, names_of_library
from hpctrain.adopt.torch_fingerprint import MAPPINGS, SEQUENCES, Budget, Fingerprint, is_plain_key, is_weight
from hpctrain.base.own_modules import is_of_script
from hpctrain.base.user_objects import attributes_of, closure_of, globals_of, package_of_class, put_in_cell, wrapped_by
from hpctrain.torch_support.torch_user_state import GENERATORS

_MOST_DEPTH = 24
_MANY_SIBLINGS = 100
_LEAST_BYTES = 2**20  # for a value, or for all its siblings together
_OF_EVERY_MODULE = {*vars(torch.nn.Module())}

_Entry = tuple[str, Any, Any]  # a path, a key and a value
Kind = Literal["value", "weight", "stateful", "object", "iterator", "alias"]


@dataclass(frozen=True)
class Holder:
    """An object, a container or a namespace.

    Attributes:
        owner: the path of the object to whose state it belongs. `thing` is that object.
        put: sets an entry; None if they cannot be replaced.
        can_add: whether `put` also makes new entries.
        is_namespace: whether its entries are globals, closures or class attributes.
        is_foreign: whether it is an object of another package, whose numbers count only beside changing arrays.
        has_own_state: whether it belongs to a callback or the like that gives its library a `state_dict()`.
        data: "data set" or "stream" for such an object and its parts; else empty.
        width: the product of the lengths of the containers that lead to its entries.
    """

    path: str
    owner: str
    thing: Any
    put: Callable[[Any, Any], None] | None = None
    can_add: bool = False
    is_namespace: bool = False
    is_foreign: bool = False
    has_own_state: bool = False
    data: str = ""
    depth: int = 0
    width: int = 1


@dataclass(frozen=True)
class StateSlot:
    """An entry of a holder.

    A "value" is a nest of numbers and arrays, and has its `content`. What is "stateful" has a `state_dict`, or is a
    random generator or an enum. Of an "object" only the type counts; its attributes may be slots of their own. The
    value of an "alias" is the path at which its object was found first.
    """

    path: str
    holder: Holder
    key: Any
    value: Any
    kind: Kind
    content: Fingerprint | None = None


class SlotSearch:
    """One search. A path is the same in each start of the script.

    Attributes:
        slots, holders: by their paths, each after those that contain it.
        objects: all that were met, by their paths.
        budget: what is left of it.
    """

    def __init__(
        self,
        roots: Mapping[str, Any],
        model: torch.nn.Module,
        known: Mapping[str, Any],
        first_paths: Mapping[int, str],
        skipped: set[str],
    ) -> None:
        """The caller saves the `known` objects and the `state_dict()` of the model, so these are not searched.

        An object keeps the path that `first_paths` has for its id, even if the script has since made a shorter one.
        `skipped` gets the paths that the budget excludes. They stay excluded, or their slots would seem to be new.
        """
        self.budget = Budget()
        self._skipped = skipped
        self.slots: dict[str, StateSlot] = {}
        self.holders: dict[str, Holder] = {}
        self.objects: dict[str, Any] = {}
        self._paths: dict[int, str] = {}
        self._classes: set[type] = set()
        self._layers = {*map(id, model.modules())}
        self._roots = {*map(id, roots.values())}
        self._queue: deque[tuple[Holder, Iterable[_Entry]]] = deque()
        self._waiting: list[tuple[int, int, str, Any, Holder]] = []  # a heap of the objects that are to be entered
        for path, thing in (*known.items(), *model.named_parameters("model")):
            self._meet(path, thing)
        for path, root in roots.items():
            if root is not None and not self.has_met(root):
                self._meet(path, root)
                self._enter(path, root, Holder("", path, None))
        elsewhere = self._search(first_paths)
        self._queue.extend((holder, [entry]) for holder, entry in elsewhere)
        self._search({})

    def _search(self, first_paths: Mapping[int, str]) -> list[tuple[Holder, _Entry]]:
        """Go on with the nearest holder, until none is left. Returns the entries that wait for their first paths."""
        elsewhere = []
        while self._queue or self._waiting:
            if not self._queue:
                self._enter_next()
                continue
            holder, entries = self._queue.popleft()
            self.holders.setdefault(holder.path, holder)
            for path, key, value in entries:
                if first_paths.get(id(value), path) != path and not self.has_met(value):
                    elsewhere.append((holder, (path, key, value)))
                    continue
                try:
                    self._add(holder, path, key, value)
                except Exception:  # another thread may be changing it, and a metaclass may raise anything
                    self.slots[path] = StateSlot(path, holder, key, value, "object")
        return elsewhere

    def _enter_next(self) -> None:
        _, _, path, thing, parent = heappop(self._waiting)
        if issubclass(type(thing), torch.nn.Module) or self._admits(path, 1):
            with suppress(Exception):  # as in `_search`
                self._enter(path, thing, parent)

    def _admits(self, path: str, num_objects: int) -> bool:
        if path not in self._skipped and not self.budget.take_objects(num_objects):
            self._skipped.add(path)
        return path not in self._skipped

    def has_met(self, thing: Any) -> bool:
        return id(thing) in self._paths

    def _meet(self, path: str, thing: Any) -> None:
        self.objects[path] = thing
        self._paths.setdefault(id(thing), path)

    def _add(self, holder: Holder, path: str, key: Any, value: Any) -> None:
        kind = type(value)
        if path in self.slots or issubclass(kind, ModuleType):
            return
        if self.has_met(value):
            if not holder.is_foreign:
                self.slots[path] = StateSlot(path, holder, key, self._paths[id(value)], "alias")
            return
        content = self.budget.fingerprint(value, _LEAST_BYTES // holder.width)
        if content:
            self.slots[path] = StateSlot(path, holder, key, value, "value", content)
            return
        role = _role_of(value)
        if holder.is_foreign and role not in ("weight", "stateful") and not issubclass(kind, torch.nn.Module):
            return
        self.slots[path] = StateSlot(path, holder, key, value, role)
        if not issubclass(kind, Enum):
            self._meet(path, value)
        if role == "object" and holder.depth < _MOST_DEPTH:
            heappush(self._waiting, (holder.width // _MANY_SIBLINGS, len(self.slots), path, value, holder))

    def _enter(self, path: str, thing: Any, parent: Holder) -> None:
        kind = type(thing)
        is_closed = is_of_library(kind) or issubclass(kind, DataLoader)
        if issubclass(kind, torch.nn.Module) or (id(thing) in self._roots and is_dataclass(kind)):  # as Trainer's state
            is_closed = False
        if kind in MAPPINGS or kind in SEQUENCES or (issubclass(kind, dict) and id(thing) in self._roots):
            self._enter_container(path, thing, parent)
        elif kind is FunctionType:
            self._enter_function(thing, parent)
        elif kind in (MethodType, partial):
            self._enter_container(path, wrapped_by(thing), parent)
        elif issubclass(kind, type):
            self._enter_class(thing, parent)
        elif not is_closed:
            self._enter_object(path, thing, parent)
            if issubclass(kind, dict):  # such as a configuration whose keys are attributes too
                self._enter_container(f"{path}.entries", thing, parent)
        elif issubclass(kind, Dataset) and package_of_class(kind) == "torch":  # such as a Subset
            parts = [getattr(thing, "dataset", None), *getattr(thing, "datasets", ())]
            self._enter_container(path, tuple(parts), parent)

    def _enter_container(self, path: str, container: Any, parent: Holder) -> None:
        is_of_optimizer = not parent.path and is_weight(next(iter(container), None))
        if not (is_of_optimizer or self._admits(path, len(container))):
            return
        width = parent.width * max(len(container), 1)
        holder = replace(parent, path=path, put=None, can_add=False, depth=parent.depth + 1, width=width)
        pairs: Iterable[tuple[Any, Any]]
        if not isinstance(container, dict):
            pairs = enumerate(container)
            if type(container) is not tuple:
                holder = replace(holder, put=container.__setitem__)
        elif all(map(is_plain_key, container)):
            pairs = container.items()
            holder = replace(holder, put=container.__setitem__, can_add=True)
        else:
            keys = [*container]
            pairs = enumerate(container.values())
            holder = replace(holder, put=lambda index, value: container.__setitem__(keys[index], value))
        self._queue.append((holder, [(f"{path}[{key!r}]", key, value) for key, value in pairs]))

    def _enter_object(self, path: str, thing: Any, parent: Holder) -> None:
        kind: type = type(thing)
        is_followed = (
            id(thing) in self._roots
            or issubclass(kind, torch.nn.Module | Namespace | SimpleNamespace)
            or is_of_script(str(kind.__module__))
            or package_of_class(kind) == package_of_class(type(parent.thing))
        )
        data = parent.data
        if issubclass(kind, torch.nn.Module):
            data = ""
        elif IterableDataset in kind.__mro__:
            data = "stream"
        elif issubclass(kind, Dataset) or (hasattr(kind, "__getitem__") and hasattr(kind, "__len__")):
            data = data or "data set"
        attributes = attributes_of(thing)
        put = partial(object.__setattr__, thing)  # past the object's own method
        if not (issubclass(kind, torch.nn.Module) or self._admits(path, len(attributes))):
            return
        depth, width = parent.depth + 1, parent.width
        holder = Holder(path, path, thing, put, True, is_foreign=not is_followed, data=data, depth=depth, width=width)
        if parent.has_own_state or (id(thing) in self._roots and _has_own_state(kind)):
            holder = replace(holder, has_own_state=True)
        left_out = names_of_library(kind)
        if kind.__name__ == "FullyShardedDataParallel":  # functions outside of the class set its attributes
            left_out |= {*attributes}
        if issubclass(kind, torch.nn.Module):
            left_out |= _OF_EVERY_MODULE
            self._enter_module(holder, thing)
        # A library that wraps a method of the instance leaves an attribute of that name.
        names = [name for name in attributes if name not in left_out and not callable(getattr(kind, name, None))]
        self._enter_names(holder, {name: attributes[name] for name in names})
        for base in kind.__mro__:
            self._enter_class(base, holder)

    def _enter_module(self, holder: Holder, module: torch.nn.Module) -> None:
        buffers: Mapping[str, Any] = module._buffers
        parts: dict[str, Any] = dict(module._modules)
        if id(module) not in self._layers:
            parts |= module._parameters
        else:
            buffers = {name: buffers.get(name) for name in sorted(module._non_persistent_buffers_set)}
        self._enter_names(replace(holder, path=f"{holder.path}.buffers", put=module._buffers.__setitem__), buffers)
        self._enter_names(replace(holder, path=f"{holder.path}.parts", put=partial(setattr, module)), parts)
        if module._parameters:
            path = f"{holder.path}.requires_grad"
            self.slots[path] = StateSlot(path, holder, "requires_grad", _Freezing(module), "stateful")

    def _enter_names(self, holder: Holder, entries: Mapping[str, Any]) -> None:
        prefix = holder.owner + "." if holder.owner else ""
        self._queue.append((holder, [(prefix + name, name, value) for name, value in entries.items()]))

    def _enter_class(self, kind: type, parent: Holder) -> None:
        name = kind.__qualname__
        if not is_of_script(str(kind.__module__)) or issubclass(kind, Enum) or kind in self._classes:
            return
        self._classes.add(kind)
        variables = {key: value for key, value in vars(kind).items() if not key.startswith("__")}
        variables = {key: value for key, value in variables.items() if not hasattr(type(value), "__get__")}
        holder = Holder(name, name, kind, partial(setattr, kind), is_namespace=True, depth=parent.depth + 1)
        self._enter_names(holder, variables)
        for function in functions_of(kind):
            self._enter_function(function, parent)

    def _enter_function(self, function: FunctionType, parent: Holder) -> None:
        namespace = function.__globals__
        module = str(namespace.get("__name__"))
        if not is_of_script(module):
            return
        holder = Holder(module, module, None, namespace.__setitem__, True, is_namespace=True, depth=parent.depth + 1)
        self._enter_names(holder, globals_of(function))
        owner = function.__qualname__.rpartition(".<locals>.")[0] or function.__qualname__
        for name, value in closure_of(function).items():
            of_cell = replace(holder, path=f"{owner}.{name}:", owner=owner, put=partial(put_in_cell, function))
            self._enter_names(of_cell, {name: value})


class _Freezing:
    """Which of a layer's own weights are trained: a callback may freeze them at some step."""

    def __init__(self, layer: torch.nn.Module) -> None:
        self._weights = dict(layer.named_parameters(recurse=False))

    def state_dict(self) -> dict[str, bool]:
        return {name: weights.requires_grad for name, weights in self._weights.items()}

    def load_state_dict(self, state: Mapping[str, bool]) -> None:
        for name, weights in self._weights.items():
            weights.requires_grad_(state.get(name, weights.requires_grad))


def _role_of(value: Any) -> Kind:
    kind = type(value)
    if is_weight(value):
        return "weight"
    if issubclass(kind, (torch.optim.Optimizer, LRScheduler, torch.amp.GradScaler, Enum, *GENERATORS)):
        is_global = value is torch.default_generator or kind is random.SystemRandom
        return "object" if is_global else "stateful"
    if issubclass(kind, torch.nn.Module) or is_of_script(str(kind.__module__)):
        return "object"
    if hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict") and not hasattr(kind, "__iter__"):
        return "object" if is_of_library(kind) else "stateful"
    return "iterator" if issubclass(kind, Iterator) and not issubclass(kind, io.IOBase) else "object"


def _has_own_state(kind: type) -> bool:
    definers = [base for base in kind.__mro__ if "load_state_dict" in vars(base)]
    return bool(definers) and not is_of_library(definers[0]) and not issubclass(kind, torch.nn.Module)
