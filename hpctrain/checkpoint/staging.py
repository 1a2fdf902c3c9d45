"""`Staging`: brings the arrays of several files to the host in rounds, in bounded memory.

A round has the next pieces of each file. Those of a GPU arrive in one half of a pinned buffer, with one wait, while
other threads may still work on the previous round in the other half. Contiguous arrays of the host are not copied.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import zip_longest
from typing import Any

import numpy as np

from hpctrain.arrays.alignment import aligned
from hpctrain.arrays.host_buffer import HostBuffer
from hpctrain.checkpoint.snapshot import row_pieces
from hpctrain.checkpoint.tensor_file import PIECE_BYTES, Values, is_on_gpu, num_bytes
from hpctrain.comm.available_memory import free_memory, left_by_ulimits

ROUND_BYTES = 32 * 2**20
_LEAST_FREE_BYTES = 2**30  # for a pinned buffer, which every rank of the node may take

Pieces = list[tuple[int, np.ndarray]]
"""Consecutive 1-D pieces of a file that fit the caches, each with the number of its array. No array is without one."""


class Staging:
    """It keeps its buffer for the next save."""

    def __init__(self) -> None:
        self._buffer: HostBuffer | None = None

    def rounds(self, files: Sequence[Sequence[Values]]) -> Iterator[Sequence[Pieces]]:
        """Yield the next pieces of each file. They are valid until the round after the next one is asked for."""
        arrays = [values for of_file in files for values in of_file]
        buffer = self._pinned() if any(map(is_on_gpu, arrays)) else None
        round_bytes = ROUND_BYTES
        if buffer is None:  # pieces may be temporary copies, which must stay small beside the state
            round_bytes = min(ROUND_BYTES, max(PIECE_BYTES, sum(map(num_bytes, arrays)) // 64))
        batches = [_batches(of_file, round_bytes // len(files)) for of_file in files]
        for number, of_files in enumerate(zip_longest(*batches, fillvalue=())):
            offset = number % 2 * ROUND_BYTES
            staged: list[Pieces] = [[] for _ in files]
            for pieces, batch in zip(staged, of_files, strict=True):
                for place, values, index in batch:
                    if buffer and is_on_gpu(values):
                        source = values.part(index)
                        part = np.ndarray(source.shape, values.dtype, buffer.memory.data, offset)
                        buffer.fetch(source, part)
                        offset += aligned(part.nbytes)
                    else:
                        part = np.ascontiguousarray(values[index], values.dtype.newbyteorder("<"))
                    flat = part.reshape(-1)
                    pieces += [(place, flat[cut]) for cut in row_pieces(flat, PIECE_BYTES)]
            if buffer:
                buffer.wait()
            yield staged

    def release(self) -> None:
        """Free the buffer."""
        self._buffer = None

    def _pinned(self) -> HostBuffer | None:
        if self._buffer is None and min(free_memory(), left_by_ulimits()) >= _LEAST_FREE_BYTES:
            with suppress(MemoryError, OSError):
                self._buffer = HostBuffer(2 * ROUND_BYTES, for_gpu=True)
        return self._buffer


def _batches(arrays: Sequence[Values], most_bytes: int) -> Iterator[list[tuple[int, Values, Any]]]:
    """Yield the parts of one file for each round: the number of an array, the array, and an index into it."""
    part_bytes = most_bytes // 4  # so that the batches of all files are nearly full, and take equally long
    batch: list[tuple[int, Values, Any]] = []
    room = most_bytes
    for place, values in enumerate(arrays):
        without_memory = np.broadcast_to(np.empty((), values.dtype), values.shape)
        for index in row_pieces(values, part_bytes):
            needed = aligned(without_memory[index].nbytes)
            if needed > room:
                yield batch
                batch, room = [], most_bytes
            batch.append((place, values, index))
            room -= needed
    yield batch
