"""Shards: which part of a named array a rank holds, and which ranks hold the same part.

A part is a box: one slice for each dim. So a rank can read any part of an array, however it was divided: `overlap`
gives the intersection of two boxes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import repeat
from math import prod

Slices = tuple[slice, ...]
"""A box of an array: a slice with start and stop for each dim; none for a single number."""


@dataclass(frozen=True)
class Shard:
    """A part of an array.

    Attributes:
        name: of the array.
        global_shape: of the whole array.
        slices: position of the part in the whole array.
        owners: the ranks that hold an identical copy of this part, in rising order.
    """

    name: str
    global_shape: tuple[int, ...]
    slices: Slices
    owners: tuple[int, ...]

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the part."""
        return tuple(cut.stop - cut.start for cut in self.slices)


def whole(shape: Sequence[int]) -> Slices:
    """The box that is all of an array."""
    return tuple(map(slice, repeat(0), shape))


def boxes(shape: Sequence[int], start: int, stop: int) -> Iterator[Slices]:
    """The boxes that make up elements `start` to `stop` of an array of this shape, flattened in C order.

    They are in that order, and each is contiguous there. There are at most 2 n - 1 for n dims: whole rows in the
    middle, and incomplete rows at both ends. None if there are no elements.
    """
    if start >= stop:
        return
    if not shape:
        yield ()
        return
    row, inner = prod(shape[1:]), shape[1:]
    first, last = start // row, (stop - 1) // row
    if start % row or (first == last and stop % row):  # begins or ends within a row
        end = min(stop, (first + 1) * row)
        for box in boxes(inner, start - first * row, end - first * row):
            yield (slice(first, first + 1), *box)
        yield from boxes(shape, end, stop)
        return
    rows = stop // row
    yield (slice(first, rows), *whole(inner))
    yield from boxes(shape, rows * row, stop)


def boxes_in_order(shape: Sequence[int], order: Sequence[int], start: int, stop: int) -> Iterator[Slices]:
    """The same for an array whose dims lie in memory in this `order`, the outermost first; (): C order."""
    order = order or range(len(shape))
    for box in boxes([shape[dim] for dim in order], start, stop):
        yield tuple(box[order.index(dim)] for dim in range(len(shape)))


def overlap(one: Slices, other: Slices) -> Slices | None:
    """The intersection of two boxes of the same array; None if it is empty."""
    common = tuple(slice(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(one, other, strict=True))
    return common if all(cut.start < cut.stop for cut in common) else None


def moved(box: Slices, origin: Slices) -> Slices:
    """`box` relative to the start of `origin`."""
    return tuple(slice(cut.start - at.start, cut.stop - at.start) for cut, at in zip(box, origin, strict=True))


def share_out(rows: Sequence[tuple[int, int]], parts: int, index: int) -> list[slice]:
    """Divide arrays, one after the other, into `parts` of about as many bytes; returns the rows of the `index`-th part.

    Each array is given by its number of rows and the bytes of a row, both at least 1; a row is never cut.
    """
    total, offset, found = sum(number * length for number, length in rows), 0, []
    edges = total * index // parts, total * (index + 1) // parts
    for number, length in rows:
        first, last = (min(max(-((offset - edge) // length), 0), number) for edge in edges)
        found.append(slice(first, last))
        offset += number * length
    return found
