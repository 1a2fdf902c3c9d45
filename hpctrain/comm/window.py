"""Windows: memory of each rank that other ranks can read and add to without its help.

Between nodes, MPI provides windows (`comm/mpi.py`). On one node, shared memory is a window: reads and additions are
loads and stores, without locks unless they are requested.
"""

from __future__ import annotations

import fcntl
import os
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

import numpy as np

from hpctrain.comm.shared_memory import Gathering, common_file, shared_segments

_HEAD_BYTES = 64  # at the beginning of each rank's memory, for the count of updates: a line of the caches
_BLOCK = 32768  # number of elements added at a time, so that they stay in a core's cache


class Window(Protocol):
    """One piece of memory for each rank of a group. Offsets are in bytes, multiples of the size of an element.

    Arrays are 1-D, contiguous and numeric. No method except `close` waits for a call of another rank.
    """

    def put(self, values: np.ndarray, rank: int, offset: int) -> None:
        """Write 1-D `values` into the memory of a rank."""

    def get(self, into: np.ndarray, rank: int, offset: int) -> None:
        """Copy memory of a rank to 1-D `into`. Data that change at the same time may be read partly."""

    def add(self, values: np.ndarray, rank: int, offset: int) -> None:
        """Add 1-D `values` element by element, while others may add too."""

    def add_alone(self, values: np.ndarray, rank: int, offset: int) -> None:
        """Add 1-D `values` while no other rank does the same to the memory of that rank: no addition is lost."""

    def count_update(self) -> int:
        """Count one more update; returns the previous total of all ranks."""

    @property
    def num_updates(self) -> int:
        """Total number of updates of all ranks."""

    def close(self) -> None:
        """Release the memory. All ranks."""


class SharedWindow:
    """Implements `Window` for ranks of one node.

    `add` is a plain `+=` on shared memory: if two ranks add to one element at the same instant, one of the two
    additions may be lost (Hogwild). `num_updates` may lag behind a concurrent `count_update` of other ranks.
    """

    def __init__(self, comm: Gathering, num_bytes: int) -> None:
        """`num_bytes` for each rank, zeros. All ranks; raises SharedMemoryError."""
        segments = shared_segments(comm, _HEAD_BYTES + num_bytes, "shared weights")
        self._memory = [segment[_HEAD_BYTES:] for segment in segments]
        self._counts = [segment[:8].view(np.int64) for segment in segments]  # each is written by one rank
        self._own_count = self._counts[comm.rank]
        self._locks = SharedLocks(comm)

    def put(self, values: np.ndarray, rank: int, offset: int) -> None:
        """Copies the values."""
        self._part(values, rank, offset)[...] = values

    def get(self, into: np.ndarray, rank: int, offset: int) -> None:
        """Copies the values."""
        into[...] = self._part(into, rank, offset)

    def add(self, values: np.ndarray, rank: int, offset: int) -> None:
        """Adds in place, in blocks."""
        target = self._part(values, rank, offset)
        for start in range(0, values.size, _BLOCK):
            target[start : start + _BLOCK] += values[start : start + _BLOCK]

    def add_alone(self, values: np.ndarray, rank: int, offset: int) -> None:
        """Adds while holding the lock of that rank's memory."""
        with self._locks.held(rank):
            self.add(values, rank, offset)

    def count_update(self) -> int:
        """Each rank has its own counter."""
        before = self.num_updates
        self._own_count += 1
        return before

    @property
    def num_updates(self) -> int:
        """The sum of all counters."""
        return int(sum(count[0] for count in self._counts))

    def close(self) -> None:
        """The memory is released when the last array that uses it is deleted."""

    def _part(self, like: np.ndarray, rank: int, offset: int) -> np.ndarray:
        return self._memory[rank][offset : offset + like.nbytes].view(like.dtype)


class SharedLocks:
    """Locks shared by the ranks of a node: records of a file in memory, locked by the kernel (fcntl).

    The kernel releases the locks of a process that ends. Threads of one process do not exclude each other.
    """

    def __init__(self, comm: Gathering) -> None:
        """All ranks; raises SharedMemoryError."""
        self._descriptor = common_file(comm, "locks")
        weakref.finalize(self, os.close, self._descriptor).atexit = False

    @contextmanager
    def held(self, number: int) -> Iterator[None]:
        """Context in which no other process holds the lock with this number."""
        fcntl.lockf(self._descriptor, fcntl.LOCK_EX, 1, number)
        try:
            yield
        finally:
            fcntl.lockf(self._descriptor, fcntl.LOCK_UN, 1, number)
