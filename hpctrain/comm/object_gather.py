"""Gathering of Python objects by the collectives of a library.

In most calls all ranks but the first have the same value: no error, no news, or nothing to broadcast. Ranks find that
out by one short all-reduce, and then at most two values travel, however many ranks there are.
"""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Callable, Iterable
from typing import TypeVar

import numpy as np

from hpctrain.comm.communicator import NativeCollectives
from hpctrain.comm.operation import Op

T = TypeVar("T")

GatherBytes = Callable[[bytes, int, int | None], Iterable[bytes | memoryview]]
"""The bytes of all ranks, given those of this one, the length of the longest, and the root, if only one receives."""


def gather_pickled(
    native: NativeCollectives, gather: GatherBytes, rank: int, size: int, value: T, root: int | None
) -> list[T]:
    """`Communicator.gather_objects` for rank `rank` of `size`. All ranks."""
    mine = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    mark = np.array([len(mine), *np.frombuffer(hashlib.sha256(mine).digest(), np.int64, 2)], np.int64)
    marks = np.full((3, len(mark)), np.iinfo(np.int64).min)
    if rank:
        marks[1:] = mark, ~mark
    else:
        marks[0] = mark
    native.all_reduce(marks, Op.MAX)
    of_first, largest, smallest = marks[0].tolist(), marks[1].tolist(), (~marks[2]).tolist()
    if largest != smallest:
        return [pickle.loads(pickled) for pickled in gather(mine, max(of_first[0], largest[0]), root)]
    first = common = memoryview(mine)
    if of_first != largest:
        first = first if root == 0 else broadcast_bytes(native, rank, mine, of_first[0], 0)
        common = broadcast_bytes(native, rank, mine, largest[0], 1)
    if root not in (None, rank):
        return []
    values = [pickle.loads(common)] * size
    values[0] = pickle.loads(first)
    return values


def broadcast_bytes(native: NativeCollectives, rank: int, mine: bytes, num_bytes: int, root: int) -> memoryview:
    """The `num_bytes` bytes that `root` passes as `mine`. All ranks."""
    content = np.frombuffer(mine, np.uint8) if root == rank else np.empty(num_bytes, np.uint8)
    native.broadcast(content, root)
    return content.data
