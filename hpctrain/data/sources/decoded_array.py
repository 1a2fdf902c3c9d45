"""An array that is costly to read by row, and a copy of it that the ranks of a node fill as they read.

    rows ──> their pieces (whole chunks, or one image) ──> decode those that no rank has decoded ──> copy[rows]

Nobody fills the copy in advance, so a restart reads only what its first step needs, and the first pass over the data
is no slower than without a copy. A flag for each piece is set after its values. A lock for each piece lets ranks that
need the same pieces divide them. The locks only save work: ranks that decode the same piece write the same bytes.

`decoded_copy.DecodedCopy` provides the memory.
"""

from __future__ import annotations

import fcntl
import math
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

import numpy as np

from hpctrain.base.fence import Fence
from hpctrain.data.order import Indices

Region = tuple[slice, ...]
"""A slice for each axis."""

_LEAST_PIECE_BYTES = 2**14  # below this, the calls cost more than the decoding
_MOST_PIECE_BYTES = 2**25  # unless one chunk is larger; a rank holds a piece twice while it decodes it


def piece_of(chunk: Sequence[int], shape: Sequence[int], dtype: np.dtype) -> tuple[int, ...]:
    """The shape of a piece for an array with these chunks: whole chunks, and whole rows unless they are too large."""
    piece = [max(min(side, length), 1) for side, length in zip(chunk, shape, strict=True)]
    for axis in reversed(range(1, len(shape))):
        num_chunks = max(_MOST_PIECE_BYTES // (math.prod(piece) * dtype.itemsize), 1)
        piece[axis] = max(min(piece[axis] * num_chunks, shape[axis]), 1)
    piece[0] *= max(_LEAST_PIECE_BYTES // (math.prod(piece) * dtype.itemsize), 1)
    return tuple(piece)


@dataclass(frozen=True)
class CopyMemory:
    """Where the copy of one array is.

    Attributes:
        values, flags: `DecodedArray.num_bytes` and `num_pieces` bytes, at first zeros.
        descriptor, first_lock: the shared file, and the byte of it that is locked for piece 0; -1: it is not shared.
        on_progress: called after each decoded part, with a function that returns the decoded share of the array.
        thread_locks: by process and piece, while it is decoded. The threads of a process share its locks of a file.
    """

    values: np.ndarray
    flags: np.ndarray
    descriptor: int = -1
    first_lock: int = 0
    on_progress: Callable[[Callable[[], float]], None] = lambda share: None
    thread_locks: dict[tuple[int, int], threading.Lock] = field(default_factory=dict)

    def publish(self, piece: int) -> None:
        """Set the flag of a piece. Arm could otherwise show it to another core before the values."""
        Fence()()
        self.flags[piece] = 1


class DecodedArray:
    """Implements `RowArray`. Threads and forked processes may read at the same time.

    It can be read only while it `has_copy`; otherwise its owner reads the file.
    """

    def __init__(
        self,
        name: str,
        shape: Sequence[int],
        dtype: np.dtype,
        piece: Sequence[int],
        decode: Callable[[Region], Iterable[np.ndarray]],
        *,
        is_encrypted: bool,
        advice: str = "",
        needs_copy: bool = False,
    ) -> None:
        """Nothing is allocated or read here.

        Args:
            name: used in messages.
            shape, dtype: of the decoded values, which are numbers.
            piece: the shape of what is decoded at once; see `piece_of`.
            decode: returns the values in a region, in one or more consecutive parts along the first axis, e.g.
                `lambda region: [dataset[region]]`. They must be the same at each call and on each rank.
            is_encrypted: whether the file is; the copy is then never on a disk.
            advice: what else the user can do if there is no room for a copy.
            needs_copy: rows cannot be read from the file, so without the node's copy each rank makes its own.
        """
        self.name, self.shape, self.dtype = name, tuple(shape), dtype
        self.is_encrypted, self.advice, self.needs_copy = is_encrypted, advice, needs_copy
        self._piece, self._decode = tuple(piece), decode
        self._grid = tuple(-(-length // side) for length, side in zip(shape, piece, strict=True))
        self.num_pieces = math.prod(self._grid)
        self.num_bytes = math.prod(shape) * dtype.itemsize
        self.memory: CopyMemory | None = None

    @property
    def has_copy(self) -> bool:
        """Whether there is memory for the decoded values."""
        return self.memory is not None

    def __getitem__(self, rows: Indices) -> np.ndarray:
        """The rows with these numbers, in this order. Raises the errors of `decode`."""
        memory = self.memory
        assert memory is not None
        values = memory.values.view(self.dtype).reshape(self.shape)
        across = math.prod(self._grid[1:])
        pieces = (rows // self._piece[0])[:, None] * across + np.arange(across)
        missing = pieces[memory.flags[pieces] == 0]
        if len(missing):
            # First those on which no other rank is working; then wait for the others.
            for waits in (False, True):
                for piece in np.unique(missing[memory.flags[missing] == 0]).tolist():
                    with _locked(memory, piece, waits) as is_locked:
                        if is_locked and not memory.flags[piece]:
                            self._fill(memory, values, piece)
        Fence()()  # between the flags and the values
        taken: np.ndarray = values[rows]
        return taken

    def _fill(self, memory: CopyMemory, values: np.ndarray, piece: int) -> None:
        corner = np.unravel_index(piece, self._grid)
        region = tuple(
            slice(int(index) * side, min((int(index) + 1) * side, length))
            for index, side, length in zip(corner, self._piece, self.shape, strict=True)
        )
        target, num_rows = values[region], 0

        def decoded_share() -> float:
            return (np.count_nonzero(memory.flags) + num_rows / len(target)) / self.num_pieces

        for part in self._decode(region):
            target[num_rows : num_rows + len(part)] = part
            num_rows += len(part)
            memory.on_progress(decoded_share)
        memory.publish(piece)


@contextmanager
def _locked(memory: CopyMemory, piece: int, waits: bool) -> Iterator[bool]:
    """Yields whether it is this thread's turn for a piece. The system releases the lock if the process is killed."""
    key, byte = (os.getpid(), piece), memory.first_lock + piece
    lock = memory.thread_locks.setdefault(key, threading.Lock())
    if not lock.acquire(blocking=waits):
        yield False
        return
    is_locked = False
    try:
        if memory.descriptor >= 0:
            with suppress(OSError):  # another rank has it, or the file system has no locks
                fcntl.lockf(memory.descriptor, fcntl.LOCK_EX if waits else fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
                is_locked = True
        yield is_locked or waits or memory.descriptor < 0
    finally:
        if is_locked:
            fcntl.lockf(memory.descriptor, fcntl.LOCK_UN, 1, byte)
        memory.thread_locks.pop(key, None)
        lock.release()
