"""An array in a compressed stream, which can only be read from its beginning: in an .npz archive, or a gzip file."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import IO

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.data.sources.decoded_array import CopyMemory, DecodedArray, Region
from hpctrain.data.sources.encrypted import EncryptedPath
from hpctrain.data.sources.files import Place, check_memory, reading

LEAST_SHARED_BYTES = 2**20
"""Each rank decompresses a smaller array when it opens the file."""
_PART_BYTES = 2**23
_ALLOCATING = threading.Lock()

OpenValues = Callable[[], AbstractContextManager[IO[bytes]]]
"""Opens the stream, at the first value."""


class CompressedRows:
    """Implements `RowArray`. The first read decompresses all rows: into the node's copy, or else for this rank."""

    def __init__(
        self, name: str, path: Place, shape: tuple[int, ...], dtype: np.dtype, open_values: OpenValues
    ) -> None:
        self.shape, self.dtype = shape, dtype
        self.decoded = DecodedArray(
            name,
            shape,
            dtype,
            shape,
            partial(_decompress, name, shape, dtype, open_values),
            is_encrypted=isinstance(path, EncryptedPath),
            advice="Every rank reads it completely into memory; a file without compression is mapped",
            needs_copy=True,
        )

    def __getitem__(self, rows: Indices) -> np.ndarray:
        """The rows with these numbers, in this order. Raises DataError."""
        if not len(rows):
            return np.empty((0, *self.shape[1:]), self.dtype)
        with _ALLOCATING:
            if not self.decoded.has_copy:
                check_memory(self.decoded.name, self.decoded.num_bytes)
                self.decoded.memory = CopyMemory(np.empty(self.decoded.num_bytes, np.uint8), np.zeros(1, np.uint8))
        return self.decoded[rows]


def _decompress(
    name: str, shape: tuple[int, ...], dtype: np.dtype, open_values: OpenValues, whole: Region
) -> Iterator[np.ndarray]:
    row_bytes = math.prod(shape[1:]) * dtype.itemsize
    rows_in_part = max(_PART_BYTES // row_bytes, 1)
    with reading(name), open_values() as stream:
        for start in range(0, shape[0], rows_in_part):
            num_rows = min(rows_in_part, shape[0] - start)
            part = stream.read(num_rows * row_bytes)
            if len(part) < num_rows * row_bytes:
                raise ValueError(f"it has fewer values than the {[*shape]} of its header; it is truncated or damaged")
            yield np.frombuffer(part, dtype).reshape(num_rows, *shape[1:])
        if stream.read(1):  # the checksum is compared at the end of the stream
            raise ValueError(f"it has more values than the {[*shape]} of its header; it is damaged")
