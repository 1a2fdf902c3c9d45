"""Finds what a data set holds about its samples, without asking it for one.

These are the lists, arrays and tables that are as long as it is, other lists of names or ids, and dicts of classes.
"""

from __future__ import annotations

from collections import UserDict
from collections.abc import Iterator
from functools import cache
from itertools import islice
from operator import itemgetter
from pathlib import PurePath
from typing import Any

import numpy as np

from hpctrain.arrays.excerpts import spread
from hpctrain.arrays.library import package_of
from hpctrain.base.own_modules import file_of, is_of_script
from hpctrain.base.user_objects import attributes_of, is_array, package_of_class
from hpctrain.checks.resume.source_names import SourceNames
from hpctrain.run.loading.dataset_kinds import stated_length
from hpctrain.torch_support.loaded import from_torch
from hpctrain.torch_support.reachable import MOST_NEAR, is_dataset, reached_from

NUM_ENTRIES = 16
_MOST_PARTS = 8  # of a list of data sets or of columns; so few numbers are a shape or GPUs, and no ids
_MOST_NAMES = 64
_MOST_CLASSES = 100_000
_DEEPEST = 6
_SEQUENCES = list, tuple, range, np.ndarray, np.memmap

_source_names = cache(SourceNames)


def held_entries(value: Any, length: int, places: list[int], path: str = "dataset") -> Iterator[tuple[str, list[Any]]]:
    """Yield a name and some entries for each such part of a data set of this length; if possible, at these places."""
    kind = type(value)
    names_and_datasets = (str, PurePath, *from_torch("utils.data.Dataset"))
    if path.count("/") > _DEEPEST:
        return
    if issubclass(kind, from_torch("utils.data.Subset")) and _is_sequence(value.indices):
        inner_places = [int(value.indices[place]) for place in spread(len(value.indices), NUM_ENTRIES)]
        yield from held_entries(value.dataset, stated_length(value.dataset) or 0, inner_places, path)
    elif package_of_class(kind) == "pandas" and kind.__name__ in ("DataFrame", "Series"):
        if len(value) == length:
            rows = value.iloc[places]
            yield path, rows.tolist() if rows.ndim == 1 else rows.iloc[:, :_MOST_NAMES].to_dict("records")
    elif package_of_class(kind) == "datasets":
        if kind.__name__ == "Dataset" and len(value) == length:  # its own format may be a function of the script
            yield path, value.with_format("arrow")[places].to_pylist()
    elif _is_sequence(value) and getattr(value, "ndim", 1) > 0 and len(value):
        if len(value) == length:
            yield path, [value[place] for place in places]
        elif isinstance(value[0], names_and_datasets) or (type(value[0]) is int and len(value) > _MOST_PARTS):
            yield f"{path} of {len(value)}", [value[place] for place in spread(len(value), NUM_ENTRIES)]
        if kind in (list, tuple) and len(value) != length:
            parts = {str(place): value[place] for place in spread(len(value), _MOST_PARTS)}
            yield from _entries_of_parts(parts, length, places, path)
    elif issubclass(kind, dict) and _are_classes(value):
        # Paths may be those of temporary files, so only their order counts: see `reached_classes`.
        if not all("/" in str(name) for name in dict.keys(value)):
            yield path, [repr(_in_order(value)).replace("/", "|").encode()]  # `fields_of` would cut it at a "/"
    elif issubclass(kind, dict):
        parts = {key: part for key, part in islice(dict.items(value), _MOST_NAMES) if type(key) is str}
        yield from _entries_of_parts(parts, length, places, path)
    elif is_dataset(value) or issubclass(kind, UserDict):
        parts = {name: part for name, part in attributes_of(value).items() if not _is_scratch(kind, name)}
        yield from _entries_of_parts(parts, length, places, path)


def reached_classes(dataset: Any) -> list[list[str]]:
    """Return the names in the dicts of classes that its code can reach, such as in a global or in a vocabulary."""
    dicts = {id(value): value for value in reached_from([dataset], most=MOST_NEAR) if type(value) is dict}
    return [*map(_in_order, islice(filter(_are_classes, dicts.values()), _MOST_PARTS))]


def _is_sequence(value: Any) -> bool:
    """Whether indexing it runs no code of the user, as that of a subclass might."""
    if package_of(value) == "cupy":
        return is_array(value)
    return type(value) in (*_SEQUENCES, *from_torch("Tensor"))


def _in_order(classes: dict[Any, int]) -> list[str]:
    """Return the names by their numbers. If they are paths, leave out their common folder, which may move."""
    names = [str(name) for name, _ in sorted(dict.items(classes), key=itemgetter(1))]
    folder = names[0]
    while folder:
        folder = folder.rpartition("/")[0]
        if all(name.startswith(f"{folder}/") for name in names):
            return [name.removeprefix(f"{folder}/") for name in names]
    return names


def _entries_of_parts(
    parts: dict[str, Any], length: int, places: list[int], path: str
) -> Iterator[tuple[str, list[Any]]]:
    for name, part in parts.items():
        is_of_torch = issubclass(type(part), from_torch("utils.data.Dataset"))
        is_indexed = is_of_torch and not issubclass(type(part), from_torch("utils.data.IterableDataset"))
        inner = stated_length(part) if is_indexed else None
        if inner is None or inner == length:
            yield from held_entries(part, length, places, f"{path}/{name}")
        else:  # it may grow beyond the samples that its wrapper uses, and then has another name
            yield from held_entries(part, inner, spread(inner, NUM_ENTRIES), f"{path}/{name} of {inner}")


def _are_classes(numbers: dict[Any, Any]) -> bool:
    """Whether it numbers some names consecutively."""
    if not 1 < dict.__len__(numbers) <= _MOST_CLASSES:
        return False
    if not all(isinstance(name, str | int) and type(number) is int for name, number in dict.items(numbers)):
        return False
    ordered = sorted(dict.values(numbers))
    return ordered == [*range(ordered[0], ordered[0] + len(ordered))]


def _is_scratch(kind: type, name: str) -> bool:
    """Whether the data set changes this attribute as it is read. A cache from `np.empty` begins with any values."""
    modules = filter(is_of_script, {str(base.__module__) for base in kind.__mro__})
    return "cache" in name.lower() or any(f".{name}" in _source_names(file_of(one)).set_for_samples for one in modules)
