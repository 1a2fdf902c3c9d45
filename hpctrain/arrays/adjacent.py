"""Joins the views of NumPy or CuPy that follow each other in a flat buffer, so that one kernel serves them all."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpctrain.arrays.library import namespace_of, package_of

Row = Sequence[Any]
"""Arrays of equal size that belong together, such as a parameter, its gradient and its state."""


def joined(rows: Sequence[Row]) -> Sequence[Row]:
    """Rows with the same elements, in which those whose arrays are all adjacent have become one, of 1-D views."""
    if not rows or package_of(rows[0][0]) not in ("numpy", "cupy"):  # other arrays do not show their addresses
        return rows
    runs: list[list[Row]] = []
    for row in sorted((row for row in rows if row[0].size), key=lambda row: address_of(row[0])):
        if runs and all(map(_are_adjacent, runs[-1][-1], row)):
            runs[-1].append(row)
        else:
            runs.append([row])
    return [_as_one(run) if len(run) > 1 else run[0] for run in runs]


def _are_adjacent(first: Any, second: Any) -> bool:
    are_alike = first.dtype == second.dtype and first.flags.c_contiguous and second.flags.c_contiguous
    return bool(
        are_alike and _memory(first) is _memory(second) and address_of(first) + first.nbytes == address_of(second)
    )


def address_of(array: Any) -> int:
    """That of the first element of an array of NumPy or CuPy."""
    return int(array.ctypes.data if isinstance(array, np.ndarray) else array.data.ptr)


def _memory(array: Any) -> object:
    """What owns the memory of an array."""
    if not isinstance(array, np.ndarray):
        return array.data.mem
    return array if array.base is None else array.base


def _as_one(run: Sequence[Row]) -> Row:
    size = sum(row[0].size for row in run)
    return [namespace_of(first).lib.stride_tricks.as_strided(first, (size,), (first.itemsize,)) for first in run[0]]
