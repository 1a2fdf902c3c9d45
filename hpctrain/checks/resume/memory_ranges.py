"""`MemoryRanges`: the memory of some NumPy and CuPy arrays, by which an array and its views count as one."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from hpctrain.arrays.library import package_of
from hpctrain.base.user_objects import is_array


def has_memory(value: Any) -> bool:
    """Return whether it is a plain array of NumPy or CuPy."""
    return is_array(value) and package_of(value) != "torch"


class MemoryRanges:
    """An array counts as its `nbytes` from its first element on. That is exact unless it has gaps."""

    def __init__(self, values: Iterable[Any] = ()) -> None:
        """Values that are no such arrays are passed over."""
        self._ranges = {_range_of(value) for value in values if has_memory(value)}

    def add(self, array: Any) -> None:
        """Add the memory of an array."""
        self._ranges.add(_range_of(array))

    def covers(self, value: Any) -> bool:
        """Return whether it is an array that lies wholly within these ranges, perhaps across several."""
        if not has_memory(value):
            return False
        start, end = _range_of(value)
        if (start, end) in self._ranges:
            return True
        for other_start, other_end in sorted(self._ranges):
            if other_start <= start < other_end:
                start = other_end
        return start >= end

    def overlaps(self, array: Any) -> bool:
        """Return whether a part of an array lies within these ranges."""
        start, end = _range_of(array)
        return any(other_start < end and start < other_end for other_start, other_end in self._ranges)


def _range_of(array: Any) -> tuple[int, int]:
    start = array.ctypes.data if package_of(array) == "numpy" else array.data.ptr
    return start, start + array.nbytes
