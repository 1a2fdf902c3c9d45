"""Packing: a bucket without the padding that aligns its parameters on a device.

Checkpoints and compressors get packed arrays, so that neither depends on the device.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Any

from hpctrain.arrays.library import library_of
from hpctrain.layout.blocks import merged


class Packing:
    """Converts 1-D arrays of any library, where they are.

    Attributes:
        places: first element and shape of each parameter in the packed array.
        length: of the packed array.
    """

    def __init__(self, places: Sequence[tuple[int, Sequence[int]]]) -> None:
        """`places`: in the padded array, in rising order. Without any, arrays are left as they are."""
        self.places: list[tuple[int, Sequence[int]]] = []
        self.length = 0
        for _, shape in places:
            self.places.append((self.length, shape))
            self.length += prod(shape)
        self._runs: list[tuple[slice, slice]] = []  # consecutive elements: where they are when padded, and when packed
        for run in merged(slice(start, start + prod(shape)) for start, shape in places):
            first = self._runs[-1][1].stop if self._runs else 0
            self._runs.append((run, slice(first, first + run.stop - run.start)))

    def pack(self, padded: Any) -> Any:
        """A copy; the array itself if it has no padding."""
        if not self.places or len(padded) == self.length:
            return padded
        packed = library_of(padded).empty(padded, self.length)
        for there, here in self._runs:
            packed[here] = padded[there]
        return packed

    def unpack(self, packed: Any, padded: Any) -> None:
        """Write `packed` into `padded`, of the same library; the padding keeps its values."""
        if packed is not padded:
            for there, here in self._runs if self.places else [(slice(None), slice(None))]:
                padded[there] = packed[here]
