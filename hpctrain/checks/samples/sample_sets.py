"""Decides whether a data set that differs from its `SampleDigest` certainly has other samples.

A digest also differs for right programs: an unsorted listing gives the same files in another order, and temporary files
have other names at each start. So a checkpoint also records each column of a data set without its order.
"""

from __future__ import annotations

from contextlib import suppress
from heapq import nsmallest
from itertools import islice
from math import prod
from pathlib import PurePath
from typing import Any
from zlib import crc32

import numpy as np

from hpctrain.arrays.excerpts import spread
from hpctrain.arrays.library import on_host
from hpctrain.base.user_objects import is_array, package_of_class
from hpctrain.checks.samples.held_samples import INDICES, held_columns
from hpctrain.checks.samples.sample_digest import MOST_COLUMNS, SampleDigest, differing_fields

_MOST_ROWS = 200_000  # each costs about a microsecond at each start
_MOST_BYTES = 2**30  # a larger array may be a mapped file
_NUM_VALUES = 4  # of an array in a sample
_NUM_PARTS = 8  # of a tuple, a list or a dict in a sample
_NUM_NAMES = 16
_UNDECIDED = [0]  # equal at each start, so it refuses nothing

SampleSets = dict[str, list[int]]
"""By the path of each column: a checksum of its sorted entries, and if these hold names, their smallest checksums.

A column of numbers that is too costly to read has an empty list.
"""


def sample_sets(dataset: Any, *, with_content: bool) -> SampleSets:
    """Without content, only the indices of Subsets count."""
    sets: SampleSets = {}
    length = len(dataset)
    with suppress(Exception):  # as for a digest, the columns before a failure still count
        columns = held_columns(dataset, length, spread(length, _MOST_ROWS), _MOST_ROWS, is_whole=True)
        for path, column, places in islice(columns, MOST_COLUMNS):
            if with_content or path.endswith(INDICES):
                sets[path] = _without_order(column, places)
    return sets


def has_other_samples(digest: SampleDigest, sets: SampleSets, saved: SampleDigest, saved_sets: SampleSets) -> bool:
    """Return whether that is certain. The other arguments describe the data set of the checkpoint."""
    if digest.length != saved.length:
        return True
    fields = [f"{name}/" for name in differing_fields(digest.held, saved.held)]
    for path in sets.keys() & saved_sets.keys():
        now, before = sets[path], saved_sets[path]
        if path.endswith(INDICES):
            differs = digest.indices != saved.indices
        else:
            differs = any(name.startswith(f"{path}/") for name in fields)
        if not differs or (now and now == before):
            continue
        names, earlier_names = {*now[1:]}, {*before[1:]}
        if not names or names & earlier_names:  # if all names are new, the files may only have been renamed
            return True
    return False


def _without_order(column: Any, places: list[int]) -> list[int]:
    library = package_of_class(type(column))
    if library == "datasets" or isinstance(column, np.memmap) or (is_array(column) and column.nbytes > _MOST_BYTES):
        return []
    if library == "pandas":
        rows = column.iloc[places]
        entries = rows.tolist() if rows.ndim == 1 else [*rows.iloc[:, :MOST_COLUMNS].itertuples(index=False, name=None)]
    elif is_array(column) and getattr(column.dtype, "kind", "f") in "biufc":
        size, shape = prod(column.shape[1:]), tuple(column.shape[1:])
        inner = np.unravel_index(spread(size, _NUM_VALUES), shape) if shape else ()
        values = column[(np.array(places)[:, None], *inner)]
        values = values.detach().cpu().double().numpy() if library == "torch" else on_host(values)
        return [crc32(np.sort(values, axis=0).tobytes())] if len(places) < _MOST_ROWS else []
    else:
        entries = [column[place] for place in places]
    checksums = sorted(crc32(ascii(_plain_values(entry)).encode()) for entry in entries)
    has_names = any(isinstance(value, str) for value in _plain_values(entries[0]))
    if len(places) == _MOST_ROWS:  # these are only some of the entries, and another order gives others
        return _UNDECIDED if has_names else []
    return [crc32(np.array(checksums, np.int64).tobytes()), *nsmallest(_NUM_NAMES * has_names, {*checksums})]


def _plain_values(entry: Any) -> list[Any]:
    """Return the numbers in an entry, and the names without their folders, because files may move."""
    if isinstance(entry, str | PurePath):
        return [str(entry).rpartition("/")[2]]
    if isinstance(entry, int | float | bytes | np.generic):
        return [entry]
    if is_array(entry):
        return [entry.reshape(-1)[:_NUM_VALUES].tolist()]
    if isinstance(entry, dict):
        entry = [*dict.values(entry)]
    if isinstance(entry, list | tuple):
        return [value for part in entry[:_NUM_PARTS] for value in _plain_values(part)]
    return []
