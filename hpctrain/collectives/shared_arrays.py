"""Arrays in the shared memory of a node, and the position of any array within it.

    array = group.shared_array(...)         this rank's own part of memory that all ranks of the node have mapped
    array[3:5], torch.from_numpy(array)     lie in it: they are found by their address

This module does not keep the memory alive: it only remembers addresses, until the last array that uses the memory is
deleted.
"""

from __future__ import annotations

import weakref
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import prod
from mmap import PAGESIZE
from typing import Any, SupportsIndex

import numpy as np

from hpctrain.arrays.library import library_of
from hpctrain.collectives.bounded_cache import BoundedCache
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.rank_ranges import listed_by_rank
from hpctrain.comm.shared_memory import joined, whole_pages
from hpctrain.errors import CommunicationError
from hpctrain.layout.blocks import aligned_blocks

_MOST_CACHED = 1024  # maximum number of cached views


@dataclass(frozen=True, eq=False)
class SharedMemory:
    """The memory of one array for the node, or of an array for each rank.

    Attributes:
        group: number of the group that created it, among related ones in this process.
        ranks: those that have mapped it, numbered in the world.
        number: of arrays created before: the same on all ranks of the node.
        of_node: whether it is one array for the node.
        start, stop: addresses of this rank's array.
        starts: start addresses of the arrays of all ranks of the node, in rank order; for a single array only its own.
    """

    group: int
    ranks: Sequence[int]
    number: int
    of_node: bool
    start: int
    stop: int
    starts: tuple[int, ...]

    def on_all_ranks(self, offset: int, length: int, dtype: np.dtype[Any]) -> list[np.ndarray]:
        """1-D views of `length` numbers at this byte offset in the array of each rank.

        They do not keep the memory alive.
        """
        return [np.asarray(_Memory(start + offset, length, dtype)) for start in self.starts]


SharedLocation = tuple[SharedMemory, int]
"""The position of an array: its shared memory, and the offset in bytes."""


class _InUse:
    """The shared memory that a group and all groups split from it have in use.

    Attributes:
        table: all of it. It is replaced as a whole, because an array may be deleted at any moment.
        cache: see `SharedArrays`.
        num_groups: so far.
    """

    def __init__(self) -> None:
        self.table = _Table({})
        self.cache: BoundedCache[Any, Any] = BoundedCache(_MOST_CACHED)
        self.num_groups = 0

    def add(self, holder: Any, memory: SharedMemory) -> None:
        """Remember this memory until its holder, an array, is deleted."""
        self.table = _Table({**self.table.held, id(holder): memory})
        weakref.finalize(holder, self._forget, id(holder)).atexit = False

    def _forget(self, holder: int) -> None:
        self.table = _Table({other: memory for other, memory in self.table.held.items() if other != holder})
        self.cache.clear()


class SharedArrays:
    """The shared arrays of a group that are still in use.

    Attributes:
        cache: results of callers for arrays by place, type and length; emptied when an array is deleted.
    """

    def __init__(self, ranks: Sequence[int], related: SharedArrays | None = None, *, is_alone: bool = False) -> None:
        """All ranks of the group.

        Args:
            ranks: of the group on this node, numbered in the world.
            related: the arrays of the group from which this one was split.
            is_alone: whether no two ranks of the group share a node.
        """
        self._ranks = ranks
        self._in_use: _InUse = _InUse() if related is None else related._in_use
        self.cache = self._in_use.cache
        self._group = self._in_use.num_groups
        self._in_use.num_groups += 1
        self._is_alone = is_alone
        self._number = 0

    def make(self, node: Communicator, shape: tuple[int, ...], dtype: np.dtype[Any], per: str) -> np.ndarray:
        """A C-contiguous array of zeros for this rank, or for the whole node. All ranks of it, with the same arguments.

        Each rank claims its own pages, and the pages of a per-node array are divided, so they are near the rank that
        sums them. Raises CommunicationError if ranks request different arrays; SharedMemoryError, on all ranks.
        """
        words = f"shared_array({shape}, {dtype}, per={per!r})"
        if len(set(asked := node.gather_objects(words))) > 1:
            listed = listed_by_rank(zip(self._ranks, asked, strict=True))
            raise CommunicationError(f"the ranks of a node must request the same array: {listed}")
        num_bytes = prod(shape) * dtype.itemsize
        if per == "rank":
            segments = node.shared_memory(num_bytes, words)
            arrays = [segment.view(dtype).reshape(shape) for segment in segments]
        else:
            share = aligned_blocks(num_bytes, node.size, PAGESIZE)[node.rank]
            segments = node.shared_memory(whole_pages(share.stop - share.start), words)
            arrays = [joined(segments)[:num_bytes].view(dtype).reshape(shape)]
        own = arrays[node.rank if per == "rank" else 0]
        if num_bytes:
            start = _start(own)
            starts = tuple(map(_start, arrays))
            memory = SharedMemory(
                self._group, self._ranks, self._number, per == "node", start, start + num_bytes, starts
            )
            self._in_use.add(own.base, memory)
        self._number += 1
        return own

    def find(self, array: Any) -> SharedLocation | None:
        """The position of an array in shared memory; None for other arrays, and for strided or read-only ones.

        Of the arrays of related groups, only per-node ones are found, and only if ranks of this group share a node.
        """
        table = self._in_use.table
        if isinstance(array, np.ndarray):
            if array.base is None:
                return None  # it has its own memory
            memory = table.held.get(id(array.base))
            if memory is not None and array.nbytes == memory.stop - memory.start and array.flags.carray:
                # reading its address would take as long as the rest
                return (memory, 0) if self._knows(memory) else None
        address = library_of(array).address(array) if table.starts else None
        if address is None:
            return None
        # for an address before the first memory this is the last one
        memory = table.memories[bisect_right(table.starts, address) - 1]
        offset = address - memory.start
        is_inside = offset >= 0 and address + array.nbytes <= memory.stop
        return (memory, offset) if is_inside and self._knows(memory) else None

    def _knows(self, memory: SharedMemory) -> bool:
        return memory.group == self._group or (memory.of_node and not self._is_alone)

    def sharing(self, memory: SharedMemory) -> list[int]:
        """The local ranks of this group that share a per-node array, which may be that of another group."""
        return [local_rank for local_rank, rank in enumerate(self._ranks) if rank in memory.ranks]

    def check_private(self, call: str, array: Any) -> None:
        """Raise CommunicationError if ranks of the group share `array`, of any strides, which `call` would combine."""
        first = self.find(array[(..., *(slice(1),) * array.ndim)]) if self._in_use.table.starts else None
        if first and first[0].of_node and len(self.sharing(first[0])) > 1:
            raise CommunicationError(
                f"{call} in place of an array that all ranks of a node share: each would add the same numbers. "
                'Use all_reduce with out=, or an array of shared_array(..., per="rank")'
            )


class _Table:
    """Shared memory, to be found by the arrays in it.

    Attributes:
        held: by the identity of the array that owns it; all other arrays are views of this one.
        memories, starts: the same by address, and the addresses.
    """

    def __init__(self, held: Mapping[int, SharedMemory]) -> None:
        self.held = held
        self.memories = sorted(held.values(), key=lambda memory: memory.start)
        self.starts = [memory.start for memory in self.memories]


def checked(shape: int | Sequence[int], dtype: Any, per: str) -> tuple[tuple[int, ...], np.dtype[Any]]:
    """The arguments of `SharedArrays.make`; raises CommunicationError if there can be no such array."""
    if per not in ("rank", "node"):
        raise CommunicationError(f'shared_array: per is "{per}", but must be "rank" or "node"')
    lengths = (int(shape),) if isinstance(shape, SupportsIndex) else tuple(map(int, shape))
    if any(length < 0 for length in lengths):
        raise CommunicationError(f"shared_array: the shape is {lengths}, but lengths must not be negative")
    try:
        numbers = np.dtype(dtype)
    except TypeError:
        raise CommunicationError(f"shared_array: {dtype} is not a dtype of NumPy") from None
    if numbers.hasobject:
        raise CommunicationError(
            f"shared_array: {numbers} refers to objects of this process; other ranks cannot see them"
        )
    return lengths, numbers


class _Memory:
    """NumPy's array interface to memory that another object holds."""

    def __init__(self, address: int, length: int, dtype: np.dtype[Any]) -> None:
        self.__array_interface__ = {
            "version": 3,
            "data": (address, False),
            "shape": (length,),
            "typestr": dtype.str,
        }


def _start(array: np.ndarray) -> int:
    start: int = array.__array_interface__["data"][0]
    return start
