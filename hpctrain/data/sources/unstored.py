"""Values that were never stored, for which HDF5 and Zarr return a fill value without an error.

Zarr leaves out chunks that equal the fill value by itself, so these get a note. In HDF5 they show that a writer has
skipped them or was interrupted. Only indexes are read, not values.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.base.notes import warning
from hpctrain.data.sources.catalog import note_progress
from hpctrain.data.sources.files import Place
from hpctrain.data.sources.hdf5_filters import filters_of
from hpctrain.data.sources.hdf5_virtual import clip_selection, file_of, is_pattern, mapped_file, mappings, rows_differ
from hpctrain.data.sources.names import shown
from hpctrain.data.sources.netcdf import Coding, packing_of
from hpctrain.errors import DataError

if TYPE_CHECKING:
    from hpctrain.data.sources.source import SourceOptions
    from hpctrain.job.settings import Data

_MOST_NOTES = 3


@dataclass
class Unstored:
    """What some arrays lack.

    Attributes:
        doubts, faults: sentences on what may be intended, and on what is certainly broken.
        unwritten: sentences on values of HDF5 that would pass for data.
        packed: sentences on values that would be read without their scale and offset.
        filters: those of all datasets of HDF5 that were looked at: see `filters_of`.
    """

    doubts: list[str] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)
    unwritten: list[str] = field(default_factory=list)
    packed: list[str] = field(default_factory=list)
    filters: dict[int, str] = field(default_factory=dict)

    def merge(self, other: Unstored) -> Unstored:
        """The findings of both."""
        sentences = self.doubts + other.doubts, self.faults + other.faults, self.unwritten + other.unwritten
        return Unstored(*sentences, self.packed + other.packed, self.filters | other.filters)

    def notes(self, settings: Data | SourceOptions) -> list[str]:
        """Raises DataError for all but doubts, unless the settings accept it, or a stored run has begun with it."""
        if self.faults and not settings.legacy_netcdf:
            raise DataError("; ".join(_first_of(self.faults)))
        if self.packed and settings.netcdf != "none" and not settings.is_unchecked:
            raise DataError(f"{'; '.join(_first_of(self.packed))}, or set data.netcdf=none to read them as stored")
        if self.unwritten and settings.unwritten == "refuse" and not settings.is_unchecked:
            raise DataError(
                f"{'; '.join(_first_of(self.unwritten))}. Write or copy the data again, or set data.unwritten=accept "
                "if that is intended"
            )
        sentences = _first_of([*self.faults, *self.unwritten, *self.packed, *self.doubts])
        return [warning("values-not-stored", text) for text in sentences]

    def add_fill(self, lack: str, fill: Any, coding: Coding | None, *, is_usual: bool = False) -> None:
        """Add values that are read as `fill`. `coding`: None if they are no numbers. `is_usual`: as in Zarr."""
        meaning = "are read as empty"
        if coding:
            (value,), (is_missing,) = coding.decoded(np.array([fill]))
            is_number = not (is_missing or np.isnan(value))
            meaning = f"are read as {value:g}" if is_number else "count as missing"
            if is_number and not is_usual:
                self.unwritten.append(f"{lack}. These values {meaning}")
                return
        self.doubts.append(f"{lack}. These values {meaning}: unless that is intended, write or copy the data again")

    def add_dataset(self, dataset: Any, path: Place, coding: Coding | None) -> None:
        """Look at a dataset of h5py, which was opened through the file at `path`. Raises DataError."""
        from h5py import h5d

        note_progress()
        if not dataset.size:
            return
        where = f'{file_of(dataset, path)}: "{dataset.name.lstrip("/")}"'
        if dataset.is_virtual:
            self._add_virtual(dataset, path, coding, where)
            return
        if dataset.external:
            for lack in _lacks_of_raw_files(dataset):
                self.add_fill(f"{where} {lack}", 0, coding)  # whatever its fill value is
            return
        self.filters |= filters_of(dataset)
        lack = _lack_of_storage(dataset)
        if lack and dataset.id.get_create_plist().get_fill_time() == h5d.FILL_TIME_NEVER:
            # A read leaves whatever was in memory, so no writer can have meant it.
            self.faults.append(f"{where} {lack}, and has no fill value: write the file again")
        elif lack:
            self.add_fill(f"{where} {lack}", dataset.fillvalue, coding)

    def _add_virtual(self, dataset: Any, path: Place, coding: Coding | None, where: str) -> None:
        from h5py import h5s

        shapes: dict[tuple[str, str], tuple[int, ...] | None] = {}  # many mappings may have one source
        has_source, num_mapped = np.zeros(dataset.shape[:1] or 1, bool), 0
        for mapping in mappings(dataset):
            first, last = (corner[0] for corner in mapping.vspace.get_select_bounds()) if dataset.shape else (0, 0)
            num_values = mapping.vspace.get_select_npoints()
            has_source[first : last + 1] = True
            num_mapped += num_values
            if is_pattern(mapping):
                continue
            source = mapping.file_name, mapping.dset_name
            if source not in shapes:
                shapes[source] = self._add_source(dataset, path, mapping, coding)
            shape = shapes[source]
            taken = f'{where} takes the rows {first:,} to {last:,} from "{mapping.dset_name}" in {mapping.file_name}'
            advice = "correct that file, or the virtual dataset"
            if shape is None or clip_selection(mapping.src_space, shape) < num_values:
                problem = "is absent or cannot be read" if shape is None else f"has only the shape {[*shape]}"
                self.faults.append(f"{taken}, which {problem}: {advice}")
            elif mapping.src_space.get_select_type() == h5s.SEL_ALL and math.prod(shape) > num_values:
                # HDF5 keeps no shape of a source that is mapped whole, and takes its first values in their flat order.
                mixed = f"{taken}, which has the shape {[*shape]}, so values of different rows are mixed"
                if num_values % math.prod(shape[1:]):
                    self.faults.append(f"{mixed}: {advice}")
                elif dataset.shape and rows_differ(mapping.vspace, shape):
                    self.doubts.append(f"{mixed}: unless it is reshaped on purpose, {advice}")
        # Mappings may overlap, so their sum alone could hide rows without any.
        num_unmapped = max(dataset.size - num_mapped, int((~has_source).sum()) * math.prod(dataset.shape[1:]))
        if num_unmapped:
            place = "within its rows" if has_source.all() else f"in the rows {_ranges(~has_source, 1, len(has_source))}"
            lack = f"{where} is virtual, and has no source for {num_unmapped:,} of {dataset.size:,} values, {place}"
            self.add_fill(lack, dataset.fillvalue, coding)

    def _add_source(self, dataset: Any, path: Place, mapping: Any, coding: Coding | None) -> tuple[int, ...] | None:
        """Returns the shape of the source of a mapping, or None if it cannot be opened."""
        import h5py

        with suppress(OSError), mapped_file(dataset, path, mapping) as file:
            source = file.get(mapping.dset_name)
            if isinstance(source, h5py.Dataset):
                self.add_dataset(source, path, coding)
                if packing_of(source.attrs) not in ((1, 0), packing_of(dataset.attrs)):
                    self.packed.append(
                        f'"{mapping.dset_name}" in {mapping.file_name} has a scale_factor or add_offset that the '
                        f"virtual dataset in {file_of(dataset, path)} does not apply: store its values unpacked"
                    )
                shape: tuple[int, ...] | None = source.shape
                return shape
        return None


def _lacks_of_raw_files(dataset: Any) -> Iterator[str]:
    """The external files that end too early: cut, or never written to the end. HDF5 itself reports an absent one."""
    prefix = os.fsdecode(dataset.id.get_access_plist().get_efile_prefix())  # empty: the working directory
    remaining_bytes = dataset.size * dataset.id.get_type().get_size()
    for name, offset, reserved_bytes in dataset.external:
        file, num_bytes = os.path.join(prefix, name), min(reserved_bytes, remaining_bytes)
        remaining_bytes -= num_bytes
        if num_bytes and os.path.isfile(file) and (length := os.path.getsize(file)) < offset + num_bytes:
            yield f"has values up to byte {offset + num_bytes:,} of {file}, which has only {length:,} bytes"


def _lack_of_storage(dataset: Any) -> str:
    """As `lack_of_chunks`. Counting is much faster than a call for each chunk, which only an incomplete one needs."""
    chunk = dataset.chunks
    if not chunk:  # all its storage is allocated at the first write
        return "" if dataset.id.get_storage_size() else "was created, but never written"
    grid = chunk_grid(dataset.shape, chunk)
    num_absent = math.prod(grid) - dataset.id.get_num_chunks()
    if num_absent <= 0:
        return ""
    if not hasattr(dataset.id, "chunk_iter"):  # h5py was built with an HDF5 before 1.12.3
        return f"lacks {num_absent:,} of {math.prod(grid):,} chunks"
    is_stored = np.zeros(grid, bool)

    def mark(stored: Any) -> None:
        is_stored[tuple(start // side for start, side in zip(stored.chunk_offset, chunk, strict=True))] = True

    dataset.id.chunk_iter(mark)
    return lack_of_chunks(is_stored, dataset.shape, chunk)


def chunk_grid(shape: tuple[int, ...], chunk: tuple[int, ...]) -> tuple[int, ...]:
    """The number of chunks along each axis."""
    return tuple(math.ceil(length / side) for length, side in zip(shape, chunk, strict=True))


def lack_of_chunks(is_stored: np.ndarray, shape: tuple[int, ...], chunk: tuple[int, ...]) -> str:
    """How many chunks of an array are absent, and where; empty if none is. `is_stored` has the `chunk_grid`."""
    is_absent = ~is_stored
    if not is_absent.any():
        return ""
    first = np.multiply(np.unravel_index(is_absent.argmax(), is_absent.shape), chunk).tolist()
    rows = _ranges(np.asarray(is_absent.reshape(len(is_absent), -1).any(axis=1)), chunk[0], shape[0])
    return f"lacks {is_absent.sum():,} of {is_absent.size:,} chunks, the first at {first}, in the rows {rows}"


def _ranges(is_chosen: np.ndarray, height: int, num_rows: int) -> str:
    """The rows of the chosen blocks of this height, such as "30 to 49, 90 to 99"."""
    edges = np.flatnonzero(np.diff(is_chosen, prepend=False, append=False)) * height
    return shown([f"{start} to {min(stop, num_rows) - 1}" for start, stop in edges.reshape(-1, 2).tolist()])


def _first_of(sentences: list[str]) -> list[str]:
    """A thousand files may all lack something."""
    sentences = [*dict.fromkeys(sentences)]
    if len(sentences) <= _MOST_NOTES:
        return sentences
    return [*sentences[:_MOST_NOTES], f"values were never stored in {len(sentences) - _MOST_NOTES:,} more such cases"]
