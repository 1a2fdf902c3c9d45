"""Virtual datasets of HDF5, whose values are in other files.

HDF5 returns fill values for a file that it cannot open, without an error, and keeps every file open that it has read.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.data.sources.files import Place
from hpctrain.data.sources.source import by_piece
from hpctrain.errors import DataError

_FILES_IN_BLOCK = 16
_OPEN_BLOCKS = 4


def check_files(dataset: Any, path: Place) -> None:
    """Raise DataError if a file with values of a virtual dataset is not where HDF5 looks for it."""
    prefixes = os.fsdecode(dataset.id.get_access_plist().get_virtual_prefix()).split(":")
    for name in dict.fromkeys(source.file_name for source in dataset.virtual_sources()):
        if name == "." or "%" in name:  # the same file; a pattern for as many files as there are
            continue
        if not isinstance(path, Path):
            raise DataError(f'{path}: "{dataset.name}" is a virtual dataset: copy its files to a local folder')
        folders = (*map(Path, prefixes), Path(), path.parent, path.resolve().parent)
        relative = Path(name).name if Path(name).is_absolute() else name
        if not any(os.access(file, os.R_OK) for file in (name, *(Path(folder, relative) for folder in folders))):
            raise DataError(f'{path}: "{dataset.name}" has values in {name}, which does not exist or cannot be read')


class VirtualRows:
    """A virtual dataset that is read in blocks of rows, and opened again before it holds too many files."""

    def __init__(self, dataset: Any) -> None:
        """Takes over the dataset, which must have no other handle."""
        self._dataset = dataset
        self._file, self._name = dataset.file, dataset.name
        corners = (source.vspace.get_select_bounds() for source in dataset.virtual_sources())
        starts = sorted(found[0][0] for found in corners if found)
        self._bounds = np.unique([0, *starts[::_FILES_IN_BLOCK], len(dataset)])
        self._open_blocks: set[int] = set()

    def blocks(self, rows: Indices) -> Iterator[tuple[Any, Indices]]:
        """Ascending rows in pieces, each with the dataset from which to read it before the next is requested."""
        for block, places, _ in by_piece(rows, self._bounds):
            if block not in self._open_blocks and len(self._open_blocks) == _OPEN_BLOCKS:
                self._dataset.id.close()
                self._dataset, self._open_blocks = self._file[self._name], set()
            self._open_blocks.add(block)
            yield self._dataset, rows[places]


def has_many_files(dataset: Any) -> bool:
    """Whether a virtual dataset consists of more parts than should be open together."""
    return len(dataset.virtual_sources()) > _FILES_IN_BLOCK * _OPEN_BLOCKS
