"""Reads ascending ranges of a row group of Parquet, which may be too large for memory."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any


class GroupCursor:
    """Decodes each batch of a row group once, and keeps only the latest."""

    def __init__(self, piece: int, batches: Iterator[Any]) -> None:
        """`piece`: the number of the row group among those of all files."""
        self._piece = piece
        self._batches = batches
        self._batch = next(batches)
        self._start = 0

    def reaches(self, piece: int, row: int) -> bool:
        """Whether this row of a row group has not been passed."""
        return piece == self._piece and row >= self._start

    def read(self, rows: range) -> Iterator[Any]:
        """Record batches that together have these rows."""
        while True:
            stop = self._start + len(self._batch)
            if rows.start < stop:
                yield self._batch[max(rows.start - self._start, 0) : rows.stop - self._start]
            if rows.stop <= stop:
                return
            self._batch = next(self._batches)
            self._start = stop
