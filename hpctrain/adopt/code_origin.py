"""Whose code an object is: that of the script, or of a library that keeps its own state in order."""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from types import FunctionType
from typing import Any

from hpctrain.base.own_modules import LIBRARIES
from hpctrain.base.user_objects import package_of_class

_LAYERS = ("torch.nn.modules.", "transformers.models.")  # whose attributes a callback may change, such as a dropout


def is_of_library(kind: type) -> bool:
    """Return whether this class belongs to torch or to the library of a trainer."""
    return package_of_class(kind) in LIBRARIES


@cache
def names_of_library(kind: type) -> frozenset[str]:
    """Return the attributes that the library's classes among the bases of this one set on their instances."""
    bases = [base for base in kind.__mro__ if is_of_library(base) and not base.__module__.startswith(_LAYERS)]
    return frozenset().union(*map(_names_set_by, bases))


@cache
def _names_set_by(kind: type) -> frozenset[str]:
    names = set()
    for function in functions_of(kind):
        for load, store in pairwise(dis.get_instructions(function)):
            loaded = load.argval[-1] if isinstance(load.argval, tuple) and load.argval else load.argval  # Python 3.13
            if store.opname == "STORE_ATTR" and loaded == "self":
                names.add(store.argval)
    return frozenset(names)


def functions_of(kind: type) -> Iterator[FunctionType]:
    """Yield the methods and the getters and setters that this class defines itself, without their decorators."""
    for member in vars(kind).values():
        parts: list[Any] = [member.fget, member.fset] if type(member) is property else [member]
        for part in parts:
            function = part.__func__ if type(part) in (classmethod, staticmethod) else part
            if type(function) is FunctionType and type(function := inspect.unwrap(function)) is FunctionType:
                yield function
