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
INDICES = "/Subset.indices"  # ends the name of that column
_MOST_PARTS = 8  # of a list of data sets or of columns; so few numbers are a shape or GPUs, and no ids
_MOST_NAMES = 64
_MOST_CLASSES = 100_000
_DEEPEST = 6
_SEQUENCES = list, tuple, range, np.ndarray, np.memmap

Column = tuple[str, Any, list[int]]

_source_names = cache(SourceNames)


def held_entries(dataset: Any, length: int) -> Iterator[tuple[str, list[Any]]]:
    """Yield a name and some entries for each such part of a data set of this length."""
    for path, column, places in held_columns(dataset, length, spread(length, NUM_ENTRIES), NUM_ENTRIES):
        library = package_of_class(type(column))
        if library == "pandas":
            rows = column.iloc[places]
            yield path, rows.tolist() if rows.ndim == 1 else rows.iloc[:, :_MOST_NAMES].to_dict("records")
        elif library == "datasets":  # its own format may be a function of the script
            yield path, column.with_format("arrow")[places].to_pylist()
        else:
            yield path, [column[place] for place in places]


def held_columns(
    value: Any, length: int, places: list[int], most: int, path: str = "dataset", *, is_whole: bool = False
) -> Iterator[Column]:
    """Yield each such part with its name, and with these places or up to `most` others.

    `is_whole`: the places are all that the data set uses. The indices of each `Subset` are then a column too.
    """
    kind = type(value)
    names_and_datasets = (str, PurePath, *from_torch("utils.data.Dataset"))
    if path.count("/") > _DEEPEST:
        return
    parts: dict[str, Any] = {}
    if issubclass(kind, from_torch("utils.data.Subset")) and _is_sequence(value.indices):
        if is_whole:
            indices = value.indices.tolist() if is_array(value.indices) else value.indices
            inner_places = [int(indices[place]) for place in places]
            yield path + INDICES, np.array(inner_places), [*range(len(places))]
        else:
            inner_places = [int(value.indices[place]) for place in spread(len(value.indices), most)]
        inner_length = stated_length(value.dataset) or 0
        yield from held_columns(value.dataset, inner_length, inner_places, most, path, is_whole=is_whole)
    elif package_of_class(kind) == "pandas" and kind.__name__ in ("DataFrame", "Series"):
        if len(value) == length:
            yield path, value, places
    elif package_of_class(kind) == "datasets":
        if kind.__name__ == "Dataset" and len(value) == length:
            yield path, value, places
    elif _is_sequence(value) and getattr(value, "ndim", 1) > 0 and len(value):
        if len(value) == length:
            yield path, value, places
        elif isinstance(value[0], names_and_datasets) or (type(value[0]) is int and len(value) > _MOST_PARTS):
            yield f"{path} of {len(value)}", value, spread(len(value), most)
        if kind in (list, tuple) and len(value) != length:
            parts = {str(place): value[place] for place in spread(len(value), _MOST_PARTS)}
    elif issubclass(kind, dict) and _are_classes(value):
        # Paths may be those of temporary files, so only their order counts: see `reached_classes`.
        if not all("/" in str(name) for name in dict.keys(value)):
            yield path, [repr(_in_order(value)).replace("/", "|").encode()], [0]  # `fields_of` would cut it at a "/"
    elif issubclass(kind, dict):
        parts = {key: part for key, part in islice(dict.items(value), _MOST_NAMES) if type(key) is str}
    elif is_dataset(value) or issubclass(kind, UserDict):
        parts = {name: part for name, part in attributes_of(value).items() if not _is_scratch(kind, name)}

    for name, part in parts.items():
        is_of_torch = issubclass(type(part), from_torch("utils.data.Dataset"))
        is_indexed = is_of_torch and not issubclass(type(part), from_torch("utils.data.IterableDataset"))
        inner = stated_length(part) if is_indexed else None
        if inner is None or inner == length:
            yield from held_columns(part, length, places, most, f"{path}/{name}", is_whole=is_whole)
        else:  # it may grow beyond the samples that its wrapper uses, and then has another name
            inner_path = f"{path}/{name} of {inner}"
            yield from held_columns(part, inner, spread(inner, most), most, inner_path, is_whole=is_whole)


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
