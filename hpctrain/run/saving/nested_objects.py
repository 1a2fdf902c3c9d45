"""Loads a tracked dict or list so that the script's other references to its tensors, dicts and lists stay valid.

Only what the script had never replaced is filled in place. `best = {"weights": model.state_dict()}` shares the memory
of the model at first, and gets copies later: filling those tensors would overwrite the model.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, MutableMapping, MutableSequence
from typing import Any
from weakref import ref

import numpy as np

from hpctrain.arrays.library import library_of, namespace_of, package_of


class NestedObjects:
    """Remembers which objects are in a dict or list, without keeping them alive."""

    def __init__(self, thing: Any) -> None:
        self._thing = thing
        self._ids = {path: id(value) for path, value in _walk(thing)}
        self._arrays = {path: ref(value) for path, value in _walk(thing) if is_array_or_tensor(value)}

    def unreplaced(self) -> list[str]:
        """The paths, such as "['ema'][0]", that still have the same object."""
        if not self._ids:
            return []
        freed = {path for path, array in self._arrays.items() if array() is None}  # another may have its id
        return [path for path, value in _walk(self._thing) if self._ids.get(path) == id(value) and path not in freed]


def reuse_nested(present: Any, saved: Any, paths: Collection[str], path: str = "") -> None:
    """Fill the objects of `present` at these paths with their saved content, and put them into `saved`."""
    old_values = dict(_items(present))
    for key, value in _items(saved):
        inner_path = f"{path}[{key!r}]"
        old = old_values.get(key)
        if inner_path in paths and _can_hold(old, value):
            reuse_nested(old, value, paths, inner_path)
            replace_content(old, value)
            saved[key] = old


def replace_content(thing: Any, content: Any) -> None:
    """Of a mapping, a sequence, an array or a tensor. Raises ValueError for another shape."""
    if isinstance(thing, MutableMapping):
        thing.clear()
        thing.update(content)
    elif isinstance(thing, MutableSequence):
        thing.clear()
        thing.extend(content)
    elif thing.shape != content.shape:
        raise ValueError(f"its shape was {tuple(content.shape)}, and is {tuple(thing.shape)}")
    else:
        (thing.detach() if package_of(thing) == "torch" else thing)[...] = content


def _can_hold(old: Any, value: Any) -> bool:
    if not (is_array_or_tensor(old) and is_array_or_tensor(value)):
        return any(isinstance(old, kind) and isinstance(value, kind) for kind in (MutableMapping, MutableSequence))
    if package_of(old) != package_of(value) or (old.shape, old.dtype) != (value.shape, value.dtype):
        return False
    if isinstance(old, np.ndarray):
        return bool(old.flags.writeable)
    if package_of(old) == "cupy":
        return not library_of(old).is_overlapping(old)
    return 0 not in old.stride() and not old.is_inference()


def is_array_or_tensor(value: Any) -> bool:
    """Return whether it is an array of NumPy or CuPy, or a tensor, and not another object of these libraries."""
    if package_of(value) == "torch":
        return bool(sys.modules["torch"].is_tensor(value))
    return package_of(value) in ("numpy", "cupy") and isinstance(value, namespace_of(value).ndarray)


def _items(thing: Any) -> list[tuple[Any, Any]]:
    if isinstance(thing, MutableMapping):
        return [*thing.items()]
    return [*enumerate(thing)] if isinstance(thing, MutableSequence) else []


def _walk(thing: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in _items(thing):
        if isinstance(value, MutableMapping | MutableSequence) or is_array_or_tensor(value):
            inner_path = f"{path}[{key!r}]"
            yield inner_path, value
            yield from _walk(value, inner_path)
