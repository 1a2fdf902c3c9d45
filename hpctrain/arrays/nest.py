"""Nests (pytrees) of arrays: one array, or several in tuples, lists and mappings, to any depth."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, MutableMapping
from copy import copy
from typing import Any

IsArray = Callable[[Any], bool]


def has_axes(value: Any) -> bool:
    """Whether it is an array of any library, with at least one axis."""
    return getattr(value, "ndim", 0) > 0


def arrays_in(nest: Any, is_array: IsArray = has_axes) -> Iterator[Any]:
    """All of them, in their order."""
    if is_array(nest):
        yield nest
    elif isinstance(nest, (tuple, list)):
        for item in nest:
            yield from arrays_in(item, is_array)
    elif isinstance(nest, Mapping):
        yield from arrays_in([*nest.values()], is_array)


def map_arrays(nest: Any, change: Callable[[Any], Any], is_array: IsArray = has_axes) -> Any:
    """The same structure with other arrays; all other values are unchanged.

    Containers keep their types, except for a read-only mapping that cannot be created from a dict: it becomes one.
    """
    if is_array(nest):
        return change(nest)
    if isinstance(nest, (tuple, list)):
        items = [map_arrays(item, change, is_array) for item in nest]
        return nest._make(items) if hasattr(nest, "_make") else type(nest)(items)
    if not isinstance(nest, Mapping):
        return nest
    named = {name: map_arrays(item, change, is_array) for name, item in nest.items()}
    if type(nest) is dict:  # torch.compile cannot trace copy()
        return named
    if isinstance(nest, MutableMapping):
        made = copy(nest)
        for name, item in named.items():  # not update(), which the outputs of transformers refuse
            made[name] = item
        return made
    try:
        return type(nest)(named)  # type: ignore[call-arg]
    except TypeError:
        return named
