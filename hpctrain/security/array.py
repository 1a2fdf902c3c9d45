"""`EncryptedArray`: in place of `numpy.memmap` for an encrypted file of numbers."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, BinaryIO

import numpy as np

_BLOCK = 2**12  # numbers that are read together


class EncryptedArray:
    """One dim, read-only. Each access opens the file, so threads and forked workers share no position."""

    def __init__(self, open_file: Callable[[], BinaryIO], dtype: str) -> None:
        self._open, self._dtype = open_file, np.dtype(dtype)
        with open_file() as file:
            self._length = file.seek(0, os.SEEK_END) // self._dtype.itemsize

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: Any) -> Any:
        """As in NumPy, for a slice, an integer, or an array of integers."""
        rows = np.arange(*index.indices(self._length)) if isinstance(index, slice) else np.ravel(index)
        if len(rows) and not -self._length <= rows.min() <= rows.max() < self._length:
            raise IndexError(f"the array has only {self._length:,} numbers")
        blocks, within = np.divmod(rows % max(self._length, 1), _BLOCK)
        order, values = np.argsort(blocks, kind="stable"), np.empty(len(rows), self._dtype)
        block_bytes = _BLOCK * self._dtype.itemsize
        with self._open() as file:
            for places in filter(len, np.split(order, np.flatnonzero(np.diff(blocks[order])) + 1)):
                file.seek(int(blocks[places[0]]) * block_bytes)
                values[places] = np.frombuffer(file.read(block_bytes), self._dtype)[within[places]]
        return values if isinstance(index, slice) else values.reshape(np.shape(index))[()]
