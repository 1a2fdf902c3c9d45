"""Where the objects of a user keep state, and how to read it, walk it, copy it and put it back.

Callers choose which parts they follow. Reading runs no code of the user: a proxy may raise anything, and the methods of
a container's subclass may mean something else.
"""

from __future__ import annotations

import dis
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from copy import copy
from functools import cache, partial
from itertools import chain, islice
from operator import is_
from types import CodeType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any

CONTAINERS = OrderedDict, dict, list, deque, set, tuple
_GENERATORS = {("torch", "Generator"), ("numpy", "Generator"), ("numpy", "RandomState"), ("random", "Random")}

_COMMON_LITERALS = ("None", "True", "False", "-1", "''")  # the compiler's other common constants are built-ins


def walk(roots: Iterable[Any], follow: Callable[[Any], Iterable[Any]], depth: int = sys.maxsize) -> list[Any]:
    """Return all that they lead to, nearest first, and as often as it is referred to. `follow` gets each once."""
    reached, seen, start = [*roots], set[int](), 0
    while depth and (level := reached[start:]):
        start, depth = len(reached), depth - 1
        for thing in level:
            if id(thing) not in seen:
                seen.add(id(thing))
                reached += follow(thing)
    return reached


def dict_of(thing: Any) -> Any:
    """Return the `__dict__` of an instance itself, or an empty one."""
    try:
        attributes = object.__getattribute__(thing, "__dict__") if type(thing).__dictoffset__ else {}
    except (AttributeError, TypeError):
        return {}
    return attributes if issubclass(type(attributes), dict) else {}


def attributes_of(thing: Any, *, inherited: bool = True) -> dict[str, Any]:
    """Return those in its `__dict__` and its slots. `inherited`: also the slots of its base classes."""
    attributes = {name: value for name, value in [*dict.items(dict_of(thing))] if type(name) is str}
    if not hasattr(type(thing), "__slots__"):
        return attributes
    for members in map(vars, type(thing).__mro__ if inherited else [type(thing)]):
        for name in members.get("__slots__", ()):
            if type(members.get(name)) is MemberDescriptorType:
                with suppress(AttributeError):  # it is empty
                    attributes[name] = members[name].__get__(thing)
    return attributes


def content_of(thing: Any, most: int | None = None) -> list[Any]:
    """Return the items of a container; of a dict, each key and its value; of other things, nothing."""
    base = _base_of(thing)
    if base in (dict, OrderedDict):
        return [*chain.from_iterable(islice(base.items(thing), most))]
    return [*islice(base.__iter__(thing), most)] if base else []


def globals_of(function: FunctionType) -> dict[str, Any]:
    """Return the global variables that it uses, with its inner functions."""
    namespace = function.__globals__
    return {name: namespace[name] for name in _global_names(function.__code__) if name in namespace}


def constants_of(code: CodeType) -> tuple[Any, ...]:
    """The literals of the code. `co_consts` lacks small integers from Python 3.14, and -1 or True from 3.15."""
    return *code.co_consts, *loaded_constants(code)


@cache
def loaded_constants(code: CodeType) -> tuple[Any, ...]:
    """The literals that the instructions load, in their order."""
    constants = []
    for step in dis.get_instructions(code):
        is_common_literal = step.opname == "LOAD_COMMON_CONSTANT" and step.argrepr in _COMMON_LITERALS
        if is_common_literal or step.opname in ("LOAD_CONST", "LOAD_SMALL_INT"):
            constants.append(step.argval)
    return tuple(constants)


def operators_of(code: CodeType) -> list[tuple[str, int | None]]:
    """Its operators, such as `*` and `<`, in their order. Their codes may change with the version of Python."""
    steps = dis.get_instructions(code)
    return [(step.opname, step.arg) for step in steps if step.opname.endswith("_OP") or "UNARY_" in step.opname]


def closure_of(function: FunctionType) -> dict[str, Any]:
    """Return the variables of outer functions that it uses."""
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it has no value yet
            variables[name] = cell.cell_contents
    return variables


def put_in_cell(function: Any, name: str, value: Any) -> None:
    """Set a variable of `closure_of`."""
    function.__closure__[function.__code__.co_freevars.index(name)].cell_contents = value


def wrapped_by(wrapper: Any) -> tuple[Any, ...]:
    """Return the function of a partial, a method or a property, and what is bound to it."""
    if isinstance(wrapper, partial):
        return wrapper.func, *wrapper.args, *wrapper.keywords.values()
    return tuple(getattr(wrapper, name) for name in ("__self__", "__func__", "fget") if hasattr(wrapper, name))


def copy_with(thing: Any, change: Callable[[Any], Any]) -> Any:
    """Return a copy with the result of `change` for each attribute and value of a list, tuple or dict."""
    if type(thing) in (list, tuple):
        return type(thing)(map(change, thing))
    other = copy(thing)
    if other is thing:  # such as a function
        return thing
    if isinstance(thing, dict):
        for key, value in dict.items(thing):
            _base_of(other).__setitem__(other, key, change(value))
    in_dict = dict_of(thing)
    for name, value in attributes_of(thing).items():
        if name in in_dict:
            vars(other)[name] = change(value)
        else:
            object.__setattr__(other, name, change(value))
    return other


def undoing(thing: Any) -> list[Callable[[], object]]:
    """Return the calls after which it refers to the same objects as now, except in slots."""
    kind = type(thing)
    if issubclass(kind, type | ModuleType):
        return [partial(_restore_attributes, thing, {**vars(thing)})]
    if kind is FunctionType:
        cells = [partial(put_in_cell, thing, name, value) for name, value in closure_of(thing).items()]
        return [*cells, *undoing(thing.__globals__)]
    if issubclass(kind, partial):
        return undoing(thing.keywords)
    containers = [dict_of(thing), thing] if kind.__dictoffset__ else [thing]
    return [partial(_refill, container, content_of(container)) for container in containers if _base_of(container)]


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


def _base_of(thing: Any) -> Any:
    kind = type(thing)
    if not issubclass(kind, CONTAINERS):
        return None
    return kind if kind in CONTAINERS else next(base for base in CONTAINERS if issubclass(kind, base))


@cache
def _global_names(code: CodeType) -> tuple[str, ...]:
    names = [step.argval for step in dis.get_instructions(code) if step.opname in ("LOAD_GLOBAL", "STORE_GLOBAL")]
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names += _global_names(constant)
    return tuple(dict.fromkeys(names))


def _refill(container: Any, content: list[Any]) -> None:
    base, present = _base_of(container), content_of(container)
    if len(present) == len(content) and all(map(is_, present, content)):
        return
    if issubclass(base, dict):
        before = dict(zip(content[::2], content[1::2], strict=True))
        if present[::2] != content[::2]:
            for key in present[::2] if base is OrderedDict else {*present[::2]} - before.keys():
                base.__delitem__(container, key)
        for key, value in before.items():
            base.__setitem__(container, key, value)
    else:
        base.clear(container)
        (base.update if base is set else base.extend)(container, content)


def _restore_attributes(holder: Any, before: dict[str, Any]) -> None:
    for name in vars(holder).keys() - before.keys():
        delattr(holder, name)
    for name, value in before.items():
        if vars(holder).get(name) is not value:
            setattr(holder, name, value)
