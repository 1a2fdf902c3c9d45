"""`FunctionVariables`: the variables that a user's function may read or change, found without calling it."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from hpctrain.base.user_objects import closure_of, wrapped_by
from hpctrain.torch_support import internals

_CONTAINERS = (list, dict, set, deque)
_MOST_ITEMS = 16  # of a container whose items are searched
_MOST_OBJECTS = 300  # the nearest ones: a search through a whole library would take seconds
_STORES = ("STORE_ATTR", "STORE_GLOBAL", "STORE_DEREF")
_ADDING = {"add", "add_", "append", "appendleft", "copy_", "extend", "insert", "setdefault", "update"}


class FunctionVariables:
    """Those of a function, and of the functions and objects that it names.

    Attributes:
        names, assigned: of the attributes and outer variables in their code; of those that it assigns to.
        places: containers and arrays, by their `id`, and variables, by that of their owner and their name.
        changed: those of them that the code may change.
        lists: among the containers, by their `id`.
    """

    def __init__(self, function: Any, not_called: Collection[int] = (), also: Iterable[Any] = ()) -> None:
        """`not_called`: the `id` of objects whose `forward` does not count. `also`: objects that it may use."""
        self.names, self.assigned = set[str](), set[str]()
        self.places, self.changed = set[Hashable](), set[Hashable]()
        self.lists: dict[int, list[Any]] = {}
        self._not_called, self._adds = not_called, False
        found, before = {id(value): value for value in (function, *also)}, None
        # New names lead on from known objects.
        while before != (size := (len(self.names), len(found), self._adds)) and len(found) < _MOST_OBJECTS:
            before = size
            for value in [*found.values()]:
                found |= {id(inner): inner for inner in self._inside(value) if inner is not None}

    def _inside(self, value: Any) -> Sequence[Any]:
        if isinstance(value, partial | MethodType):
            return wrapped_by(value)
        if isinstance(value, FunctionType):
            return [getattr(value, "__wrapped__", None), *(self._of_function(value) if is_users_code(value) else ())]
        if (is_array := hasattr(type(value), "__array__")) or isinstance(value, _CONTAINERS):
            self.places.add(id(value))
            self.changed.update([id(value)] * self._adds)
        if isinstance(value, list):
            self.lists[id(value)] = value
        if isinstance(value, (*_CONTAINERS, tuple)):
            return [*(value.values() if isinstance(value, dict) else value)] if len(value) <= _MOST_ITEMS else ()
        if isinstance(value, ModuleType):
            return () if _is_foreign(value.__name__) else self._named(vars(value), vars(value))
        if is_array or not hasattr(value, "__dict__"):
            return ()
        calls = () if id(value) in self._not_called else ("__call__", "forward")
        wanted = {*calls, *self.names}
        methods = [vars(kind)[name] for kind in type(value).__mro__ for name in wanted & vars(kind).keys()]
        attributes = (
            {**layers, **vars(value)} if isinstance(layers := vars(value).get("_modules"), dict) else vars(value)
        )
        return [*(x.fget if isinstance(x, property) else x for x in methods), *self._named(value, attributes)]

    def _of_function(self, function: FunctionType) -> Sequence[Any]:
        names, assigned, adds = names_in(function.__code__)
        self.names |= names
        self.assigned |= assigned
        self._adds |= adds
        inside = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self.places.add(id(cell))
            self.changed.update([id(cell)] * (name in assigned))
        return [*inside, *closure_of(function).values(), *self._named(function.__globals__, function.__globals__)]

    def _named(self, owner: object, variables: Mapping[str, Any]) -> Sequence[Any]:
        self.places.update((id(owner), name) for name in self.names)
        self.changed.update((id(owner), name) for name in self.assigned)
        return [variables[name] for name in self.names if name in variables]


def is_users_code(function: Any) -> bool:
    """Whether it is a Python function that is not of Python, NumPy, torch or hpctrain."""
    home = function.__globals__.get("__name__", "") if isinstance(function, FunctionType) else "torch"
    return not _is_foreign(home)


def _is_foreign(module: str) -> bool:
    return (package := module.partition(".")[0]) in ("torch", "hpctrain", "numpy") or package in sys.stdlib_module_names


@lru_cache(maxsize=1024)
def names_in(code: CodeType) -> tuple[frozenset[str], frozenset[str], bool]:
    """The attributes and outer variables of a function, those that it assigns to, and whether it adds to any object."""
    steps, names = [*internals.get_instructions(code)], frozenset(code.co_names)
    assigned = frozenset(step.argval for step in steps if step.opname in _STORES)
    texts = {text for text in code.co_consts if isinstance(text, str) and text.isidentifier()}
    names |= texts if "getattr" in names else set()
    assigned |= texts if "setattr" in names else set()
    adds = bool(names & _ADDING) or any(step.opname == "STORE_SUBSCR" or step.argrepr == "+=" for step in steps)
    for inner in (names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType)):
        names, assigned, adds = names | inner[0], assigned | inner[1], adds or inner[2]
    return names, assigned, adds
