"""Divides a length into contiguous blocks, as evenly as possible or in proportion to speeds."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, pairwise

BlockStarts = Callable[[int], int]
"""Where the block with an index begins; for the number of blocks, where the last one ends."""


def block_start(length: int, parts: int, index: int, grain: int = 1) -> int:
    """The `BlockStarts` of `blocks`; with a `grain`, those of `aligned_blocks`."""
    size, longer = divmod(-(-length // grain), parts)
    return min((index * size + min(index, longer)) * grain, length)


def block(length: int, parts: int, index: int) -> slice:
    """The `index`-th of `parts` contiguous blocks of `range(length)`.

    The first `length % parts` blocks hold one element more, so sizes differ by at most one; blocks may be empty.

    Raises ValueError unless 0 <= index < parts and length >= 0.
    """
    if not 0 <= index < parts or length < 0:
        raise ValueError(f"no block {index} of {parts} in a length of {length}")
    size, longer = divmod(length, parts)
    start = index * size + min(index, longer)
    return slice(start, start + size + (index < longer))


def blocks(length: int, parts: int) -> list[slice]:
    """All `parts` blocks of `range(length)`, in order; together they are exactly `range(length)`."""
    return [block(length, parts, index) for index in range(parts)]


def cyclic_blocks(starts: BlockStarts, parts: int, first: int, number: int) -> list[slice]:
    """So many blocks from `first` on, modulo `parts`: one slice, or two if they wrap around the end."""
    first %= parts
    stop = first + number
    runs = [(first, stop)] if stop <= parts else [(first, parts), (0, stop - parts)]
    return [slice(starts(begin), starts(end)) for begin, end in runs]


def proportional_blocks(length: int, speeds: Sequence[float]) -> list[slice]:
    """A contiguous block of `range(length)` for each worker, such that the last worker finishes as early as possible.

    `speeds` are in elements per second, all above 0. A faster worker never gets fewer elements than a slower one, and
    each gets at least one if there are enough. Equal speeds give `blocks`.

    Each element goes to the worker that would finish it first (the apportionment of D'Hondt and Jefferson).
    """
    least = int(length >= len(speeds))
    seconds = (length - least * len(speeds)) / sum(speeds)  # the earliest possible end
    sizes = [max(least, int(seconds * speed)) for speed in speeds]
    ends = [((size + 1) / speed, worker) for worker, (size, speed) in enumerate(zip(sizes, speeds, strict=True))]
    heapq.heapify(ends)
    for _ in range(length - sum(sizes)):
        _, worker = ends[0]
        sizes[worker] += 1
        heapq.heapreplace(ends, ((sizes[worker] + 1) / speeds[worker], worker))
    return [slice(start, stop) for start, stop in pairwise(accumulate(sizes, initial=0))]


def aligned_blocks(length: int, parts: int, grain: int) -> list[slice]:
    """Like `blocks`, but each block begins at a multiple of `grain`, e.g. the elements of a page.

    The last block may end anywhere.
    """
    edges = (block_start(length, parts, index, grain) for index in range(parts + 1))
    return [slice(start, stop) for start, stop in pairwise(edges)]


def merged(slices: Iterable[slice]) -> list[slice]:
    """The same elements in as few slices as possible: adjacent slices are joined."""
    found: list[slice] = []
    for its in slices:
        if found and found[-1].stop == its.start:
            found[-1] = slice(found[-1].start, its.stop)
        else:
            found.append(its)
    return found
