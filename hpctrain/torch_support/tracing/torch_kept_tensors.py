"""Where a torch module can keep tensors after a pass: its attributes, and lists and dicts that its methods know."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from inspect import unwrap
from types import FunctionType, SimpleNamespace
from typing import Any

import torch

from hpctrain.base.user_objects import content_of
from hpctrain.torch_support.tracing.torch_pytree import is_tensor

Container = list[Any] | deque[Any] | dict[Any, Any]

_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module()))
_HOLDERS = list, deque, dict, tuple, SimpleNamespace
_LONG = 64  # of a longer container, such as a vocabulary, the last item tells whether it has tensors


def variables_of(module: torch.nn.Module) -> Iterator[tuple[str, Any]]:
    """Those that may hold tensors, by name: attributes, and variables outside the module that its methods use."""
    attributes = vars(module)
    for name in sorted(attributes.keys() - _OF_EVERY_MODULE):
        if is_tensor(value := attributes[name]) or isinstance(value, _HOLDERS):
            yield name, value
    for name, place in _outer_variables(type(module)):  # type: ignore[arg-type]
        with suppress(ValueError):  # an empty cell
            if isinstance(value := place.get(name) if hasattr(place, "get") else place.cell_contents, _HOLDERS):
                yield name, value


def has_users_code(module: torch.nn.Module) -> bool:
    """Whether its class is not one of torch or hpctrain."""
    return _is_users(type(module))


def _is_users(kind: type) -> bool:
    return not kind.__module__.startswith(("torch.", "hpctrain.", "builtins"))


@cache
def _outer_variables(kind: type) -> list[tuple[str, Any]]:
    """Names of global, enclosed and class variables, each with its namespace or cell."""
    found: dict[str, Any] = {}
    for own in filter(_is_users, kind.__mro__):
        for function in (unwrap(value) for value in vars(own).values() if isinstance(value, FunctionType)):
            if not isinstance(function, FunctionType):
                continue
            code = function.__code__
            found |= dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
            for names in (function.__globals__, vars(own)):
                found |= {name: names for name in code.co_names if isinstance(names.get(name), _HOLDERS)}
    return sorted(found.items())


def _may_hold_tensors(value: Any) -> bool:
    """Whether it is a container that is worth a search."""
    if not isinstance(value, _HOLDERS) or isinstance(value, SimpleNamespace):
        return isinstance(value, _HOLDERS)
    items = _stored_values(value)
    if len(items) <= _LONG:
        return True
    last = next(reversed(items))
    return last is None or is_tensor(last) or isinstance(last, _HOLDERS)


def _stored_values(holder: Any) -> Any:
    """Read them without the methods of a subclass, which may mean something else: len() of e3nn's Irrep raises."""
    if isinstance(holder, dict):
        return dict.values(holder)
    return holder if type(holder) in _HOLDERS else content_of(holder)


def _items(holder: Any) -> list[tuple[Any, Any]]:
    return [*dict.items(holder)] if isinstance(holder, dict) else [*enumerate(_stored_values(holder))]


def containers_in(value: Any, depth: int = 4) -> Iterator[Container]:
    """Those that can be changed."""
    if depth and _may_hold_tensors(value):
        holder = vars(value) if isinstance(value, SimpleNamespace) else value
        if not isinstance(holder, tuple):
            yield holder
        for _, item in _items(holder):
            yield from containers_in(item, depth - 1)


def replace_tensors(value: Any, change: Callable[[torch.Tensor], torch.Tensor], depth: int = 4) -> Any:
    """`value` with the result of `change` for each tensor. Containers are changed in place, except tuples."""
    if is_tensor(value):
        return change(value)
    if not depth or not _may_hold_tensors(value):
        return value
    holder = vars(value) if isinstance(value, SimpleNamespace) else value
    items = ((key, item, replace_tensors(item, change, depth - 1)) for key, item in _items(holder))
    changed = {key: new for key, item, new in items if new is not item}
    if changed and isinstance(holder, tuple):
        return getattr(holder, "_make", type(holder))([changed.get(key, item) for key, item in _items(holder)])
    for key, new in changed.items():
        holder[key] = new
    return value


def kept_in(value: Any) -> list[torch.Tensor]:
    """The tensors that `replace_tensors` finds."""
    found: list[torch.Tensor] = []

    def note(tensor: torch.Tensor) -> torch.Tensor:
        found.append(tensor)
        return tensor

    replace_tensors(value, note)
    return found
