"""Finds the objects that a part of a task uses, by the names in its code. Nothing is called."""

from __future__ import annotations

import re
from collections.abc import Iterable
from operator import attrgetter, methodcaller
from types import CodeType, FunctionType
from typing import Any

from hpctrain.base.own_modules import is_library
from hpctrain.torch_support.reachable import reached_from, references
from hpctrain.train.task import Callback, Task

_NOT_FOR_BATCHES = {"__new__", "__init__", "__post_init__", "__repr__", "__eq__"}  # these name every attribute
_READING_ANY_ATTRIBUTE = {"getattr", "__getattribute__", "vars", "__dict__", "asdict", "astuple"}


def used_by(root: Any) -> list[Any]:
    """A task or a configuration also holds counters and models, so only the attributes count that the code names."""
    names: set[str] = set()
    has_chosen_by_names = False

    def follow(value: Any) -> Iterable[Any]:
        nonlocal has_chosen_by_names
        if type(value) is FunctionType:
            names.update(_names_in(value.__code__) - {"__init__"})
        elif type(value) in (attrgetter, methodcaller):
            names.add("getattr")
        kind = value if issubclass(type(value), type) else type(value)  # `super()` leads to the class
        if not (issubclass(kind, Task | Callback) or _is_of_script_alone(value)) or names & _READING_ANY_ATTRIBUTE:
            return references(value)
        has_chosen_by_names = True
        members = [item for holder in (value, *kind.__mro__[:-1]) for item in vars(holder).items()]
        return [member for name, member in members if name in names or _is_called_by_python(name, member)]

    while True:  # a method that is found may name further ones
        num_names = len(names)
        reached = reached_from([root], follow)
        if not has_chosen_by_names or len(names) == num_names:
            return reached


def _is_of_script_alone(value: Any) -> bool:
    """The code of a library is not searched for names, so an object with such a base keeps all its attributes."""
    bases = type(value).__mro__[:-1]
    return bool(bases) and not any(is_library(str(base.__module__)) for base in bases)


def _is_called_by_python(name: str, member: Any) -> bool:
    return type(member) is FunctionType and name.startswith("__") and name not in _NOT_FOR_BATCHES


def _names_in(code: CodeType) -> set[str]:
    """Texts count too, as in `hasattr(self, "scale")` and `"{0.scale}".format(settings)`."""
    names = {*code.co_names}
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names |= _names_in(constant)
        elif isinstance(constant, str):
            names.update(re.split(r"[.:!}]", constant))
    return names
