"""Where the objects of a user keep state. All walks of such objects read them here, which runs none of their code."""

from __future__ import annotations

import dis
from contextlib import suppress
from functools import cache
from types import CodeType, MemberDescriptorType
from typing import Any

_GENERATORS = {("torch", "Generator"), ("numpy", "Generator"), ("numpy", "RandomState"), ("random", "Random")}


def attributes_of(thing: Any, *, inherited: bool = True) -> dict[str, Any]:
    """Return those in its `__dict__` and its slots. `inherited`: also the slots of its base classes."""
    attributes: dict[str, Any] = {}
    with suppress(AttributeError, TypeError):
        attributes.update(object.__getattribute__(thing, "__dict__"))
    for members in map(vars, type(thing).__mro__ if inherited else [type(thing)]):
        for name in members.get("__slots__", ()):
            if type(members.get(name)) is MemberDescriptorType:
                with suppress(AttributeError):  # it is empty
                    attributes[name] = members[name].__get__(thing)
    return {name: value for name, value in attributes.items() if type(name) is str}


def package_of_class(kind: type) -> str:
    """Return the first part of the name of its module."""
    return str(kind.__module__).partition(".")[0]


def is_array(value: Any) -> bool:
    """Return False for subclasses, which may be a mapped file, or a part that communicates when it is read."""
    kind = type(value)
    return package_of_class(kind) in ("numpy", "cupy", "torch") and kind.__name__ in ("ndarray", "Tensor", "Parameter")


def is_generator(value: Any) -> bool:
    """Return whether it draws random numbers."""
    return (package_of_class(type(value)), type(value).__name__) in _GENERATORS


@cache
def global_names(code: CodeType) -> tuple[str, ...]:
    """Return the global variables that this code uses, with its inner functions."""
    names = [step.argval for step in dis.get_instructions(code) if step.opname in ("LOAD_GLOBAL", "STORE_GLOBAL")]
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names += global_names(constant)
    return tuple(dict.fromkeys(names))
