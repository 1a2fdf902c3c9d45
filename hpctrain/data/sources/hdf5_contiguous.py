"""Reads the rows of an HDF5 dataset without chunks straight from its file. h5py lets only one thread read at a time."""

from __future__ import annotations

import os
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.data.sources.files import Place, reading

_CALL_BYTES = 2**14  # reading so many more bytes costs about as much as another call
_MOST_SPAN_BYTES = 2**22  # beyond this, the rows in between take memory that matters, so fewer are read
_PAGE_BYTES = 2**12


class ContiguousRows:
    """Implements `RowArray`. The file is not mapped: its pages would count as memory beside the node's copy."""

    def __init__(self, dataset: Any, path: Path) -> None:
        self.shape, self.dtype = dataset.shape, dataset.dtype
        self._path, self._file = path, dataset.file
        self._descriptor, self._offset = self._file.id.get_vfd_handle(), dataset.id.get_offset()
        self._row_bytes = dataset.nbytes // len(dataset)

    def __getitem__(self, rows: Indices) -> np.ndarray:
        """At least one row. Raises DataError."""
        first, stop = int(rows.min()), int(rows.max()) + 1
        span_bytes = max(min(len(rows) * _CALL_BYTES, _MOST_SPAN_BYTES), len(rows) * _PAGE_BYTES)
        if len(rows) < stop - first <= span_bytes // self._row_bytes:
            taken: np.ndarray = self._read([first], [0, stop - first]).take(rows - first, axis=0)
            return taken
        starts = [0, *(np.flatnonzero(rows[1:] != rows[:-1] + 1) + 1).tolist()]
        return self._read(rows[starts].tolist(), [*starts, len(rows)])

    def _read(self, first_rows: list[int], bounds: list[int]) -> np.ndarray:
        """Runs of consecutive rows, which have these bounds in the result."""
        content = np.empty(bounds[-1] * self._row_bytes, np.uint8)
        memory = content.data  # its slices are cheaper than those of an array
        with reading(str(self._path)):
            for row, (start, stop) in zip(first_rows, pairwise(bounds), strict=True):
                rest, offset = memory[start * self._row_bytes : stop * self._row_bytes], row * self._row_bytes
                while rest:
                    count = os.preadv(self._descriptor, [rest], self._offset + offset)
                    if not count:
                        raise ValueError(f"it ends before row {offset // self._row_bytes:,}; it has been truncated")
                    rest, offset = rest[count:], offset + count
        return np.ndarray((bounds[-1], *self.shape[1:]), self.dtype, content)


def contiguous_rows(dataset: Any, path: Place) -> ContiguousRows | None:
    """None unless a local file has all values in one piece, and HDF5 would not convert them."""
    import h5py

    if not isinstance(path, Path) or dataset.dtype.kind not in "biuf" or not (dataset.shape and dataset.size):
        return None
    is_stored = dataset.id.get_offset() is not None and dataset.id.get_storage_size() == dataset.nbytes
    is_native = dataset.id.get_type() == h5py.h5t.py_create(dataset.dtype)
    return ContiguousRows(dataset, path) if is_stored and is_native and dataset.file.driver == "sec2" else None
