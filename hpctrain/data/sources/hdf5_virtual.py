"""Virtual datasets of HDF5: which of their values come from which files."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from hpctrain.data.sources.files import Place
from hpctrain.errors import DataError


def mappings(dataset: Any) -> list[Any]:
    """h5py's `virtual_sources()` that give values. Their `vspace` has bounds, also along an unlimited axis."""
    shape = dataset.shape
    return [mapping for mapping in dataset.virtual_sources() if clip_selection(mapping.vspace, shape)]


def clip_selection(space: Any, shape: tuple[int, ...]) -> int:
    """Restrict the selection of a dataspace to an array of this shape, and return the number of its values."""
    from h5py import h5s

    if space.get_select_type() == h5s.SEL_ALL:
        return math.prod(shape)
    if len(space.shape) != len(shape):
        return 0
    space.select_hyperslab((0,) * len(shape), (1,) * len(shape), block=shape, op=h5s.SELECT_AND)
    return int(space.get_select_npoints())


def rows_differ(space: Any, shape: tuple[int, ...]) -> bool:
    """Whether the selection is a block with as many axes as an array of this shape, but with rows of another size."""
    sides = [int(last - first + 1) for first, last in zip(*space.get_select_bounds(), strict=True)][-len(shape) :]
    return math.prod(sides) == int(space.get_select_npoints()) and math.prod(sides[1:]) != math.prod(shape[1:])


def is_pattern(mapping: Any) -> bool:
    """Whether a mapping stands for as many files or datasets as there are."""
    return "%" in mapping.file_name + mapping.dset_name


def file_of(dataset: Any, path: Place) -> Place:
    """The file that holds a dataset of the file at `path`, which may only have a link to it."""
    return Path(dataset.file.filename) if isinstance(path, Path) else path


def find_file(dataset: Any, path: Place, name: str) -> Path:
    """A file of a virtual dataset, looked for in the order of HDF5. Raises DataError.

    HDF5 returns fill values for a file that it cannot open, without an error.
    """
    path = file_of(dataset, path)
    if not isinstance(path, Path):
        raise DataError(f'{path}: "{dataset.name}" is a virtual dataset: copy its files to a local folder')
    prefixes = os.fsdecode(dataset.id.get_access_plist().get_virtual_prefix()).split(":")
    folders = (*map(Path, filter(None, prefixes)), path.parent, Path(), path.resolve().parent)
    candidates = [folder / name for folder in folders]
    if Path(name).is_absolute():
        candidates = [Path(name), *(folder / Path(name).name for folder in folders)]
    for file in candidates:
        if os.access(file, os.R_OK):
            return file
    raise DataError(f'{path}: "{dataset.name}" has values in {name}, which does not exist or cannot be read')


@contextmanager
def mapped_file(dataset: Any, path: Place, mapping: Any) -> Iterator[Any]:
    """The open file from which a mapping takes its values. Raises DataError and OSError."""
    import h5py

    if mapping.file_name == ".":
        yield dataset.file
        return
    with h5py.File(find_file(dataset, path, mapping.file_name), "r", locking=False) as file:
        yield file
