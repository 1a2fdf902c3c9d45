"""HDF5 files, including netCDF-4: datasets by name, `group/dataset` for those in groups."""

from __future__ import annotations

import atexit
import gc
import math
import os
import threading
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any, cast

import numpy as np

from hpctrain.data.grid import SampleGrid
from hpctrain.data.order import Indices
from hpctrain.data.sources.arrays import ArraySource, array_source, choose_arrays, least_read
from hpctrain.data.sources.decoded_array import DecodedArray, Region, piece_of
from hpctrain.data.sources.encrypted import EncryptedPath
from hpctrain.data.sources.files import Place, existing_file, opened, reading
from hpctrain.data.sources.hdf5_contiguous import contiguous_rows
from hpctrain.data.sources.hdf5_filters import filters_of, load_filters
from hpctrain.data.sources.hdf5_virtual import file_of, find_file, is_pattern, mapped_file, mappings
from hpctrain.data.sources.joined import JoinedPart, JoinedRows, merge_parts
from hpctrain.data.sources.names import TARGET_NAMES, Names, shown
from hpctrain.data.sources.netcdf import Variables, coding_of, notes_on_ignored_ranges, units_and_calendar
from hpctrain.data.sources.source import RowArray, SourceOptions, StoredLayout, by_piece, import_for
from hpctrain.data.sources.unstored import Unstored
from hpctrain.errors import DataError

_DENSE = 8  # rows with a smaller mean distance are read as one slab: HDF5 selects single rows very slowly
_MOST_KEPT_BYTES = 2**24  # of targets at a URL, where each label of a shuffled batch would cost a request
_CALL = threading.RLock()  # h5py also allows only one thread at a time
_FILES_IN_BLOCK = 16
_OPEN_BLOCKS = 4


@contextmanager
def _nothing_collected() -> Iterator[None]:
    """Context for calls of h5py, which hold a lock that any thread needs to free an h5py object.

    If Python's garbage collection freed one in the thread that fetches the bytes of a remote file, both threads would
    deadlock.
    """
    with _CALL:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            if was_enabled:
                gc.enable()


class HdfRows:
    """A dataset that is read by rows, in any order.

    Attributes:
        has_gaps: attributes mark some numbers as missing. Such inputs become NaN, and such labels an empty word.
        ignores_range: see `Coding`.
        metadata: see `Source.column_metadata`.
        grid: None unless the conventions of netCDF apply.
        decoded: the numbers as they are stored, if they are in chunks, or are small targets at a URL.
        files: those with its values; None for one that only HDF5 can find.
    """

    grid: SampleGrid | None = None
    decoded: DecodedArray | None = None

    def __init__(
        self,
        dataset: Any,
        path: Place,
        is_text: bool,
        conventions: str = "all",
        is_target: bool = False,
        sample_axis: int = 0,
        is_legacy: bool = False,
    ) -> None:
        """`sample_axis`: the axis of the dataset that is read as the first. `is_legacy`: `Data.legacy_netcdf`."""
        self._path, self._dataset, self._sample_axis = path, dataset, sample_axis
        self.metadata = {} if conventions == "none" else units_and_calendar(dataset)
        self.files = _files_of(dataset, path)
        has_blocks = dataset.is_virtual and has_many_files(dataset) and not sample_axis
        self._virtual = VirtualRows(dataset) if has_blocks else None
        if dataset.is_virtual:
            atexit.register(_close_if_open, weakref.ref(self))
        # The classic data model of netCDF has no strings.
        self._are_letters = conventions == "all" and dataset.dtype == "S1" and len(dataset.shape or ()) == 2
        self.shape: tuple[int, ...] = dataset.shape[:1] if self._are_letters else dataset.shape
        if sample_axis:
            self.shape = (self.shape[sample_axis], *self.shape[:sample_axis], *self.shape[sample_axis + 1 :])
        self.dtype: np.dtype = np.dtype(np.str_) if is_text else dataset.dtype
        self._coding = coding_of(dataset, conventions, is_legacy=is_legacy) if self.dtype.kind in "iuf" else None
        self.has_gaps = bool(self._coding and self._coding.has_gaps)
        self.ignores_range = bool(self._coding and self._coding.ignores_range)
        self._is_text = is_text and not self._are_letters
        self._contiguous = None if sample_axis else contiguous_rows(dataset, path)
        if self._coding:
            self.dtype = np.dtype(np.float64) if self._coding.is_packed else self._coding.dtype
        if self.has_gaps and not is_target:
            self.dtype = np.result_type(self.dtype, np.float32)
        chunk = _chunk_shape(dataset, path)
        if is_target and not (chunk or isinstance(path, Path)) and dataset.nbytes <= _MOST_KEPT_BYTES:
            chunk = dataset.shape
        if dataset.dtype.kind in "biuf" and chunk:
            chunk = (chunk[sample_axis], *chunk[:sample_axis], *chunk[sample_axis + 1 :])
            self.decoded = DecodedArray(
                f'{path}: "{dataset.name.lstrip("/")}"',
                self.shape,
                dataset.dtype,
                piece_of(chunk, self.shape, dataset.dtype),
                partial(_read_region, dataset, self._virtual, path, sample_axis),
                is_encrypted=isinstance(path, EncryptedPath),
                advice='Each sample costs whole chunks; data.order="chunks" reads each chunk once in an epoch',
            )

    def __getitem__(self, rows: Indices) -> np.ndarray:
        """The rows with these numbers, in this order. Raises DataError."""
        if not len(rows):
            return np.empty((0, *self.shape[1:]), self.dtype)
        values = self._read(rows)
        if self._are_letters:
            return np.char.rstrip(np.array([word.tobytes() for word in values], np.bytes_))
        if not self._coding:
            return values.astype(np.str_) if values.dtype.kind == "O" else values
        values, is_missing = self._coding.decoded(values)
        values = values.astype(self.dtype, copy=False)
        if not is_missing.any():
            return values
        if self.dtype.kind == "f":
            return np.where(is_missing, self.dtype.type(np.nan), values)
        return np.where(is_missing, "", values.astype(np.str_))

    def masked(self, rows: Indices) -> np.ndarray:
        """The same, but integers with gaps are masked: as real numbers, large ones would be rounded."""
        if not self._coding or self._coding.is_packed or self._coding.dtype.kind == "f":
            return self[rows]
        values, is_missing = self._coding.decoded(self._read(rows) if len(rows) else np.empty(0))
        return np.ma.array(values, mask=is_missing)

    def layout(self) -> StoredLayout:
        """The files of a virtual dataset are taken to have the chunks of the first one. Raises DataError."""
        with reading(f"{self._path}: the layout of a dataset"), _nothing_collected():
            dataset = self._virtual.dataset if self._virtual else self._dataset
            row_bytes = dataset.nbytes // max(self.shape[0], 1)
            sources = mappings(dataset) if dataset.is_virtual else []
            corners = (source.vspace.get_select_bounds() for source in sources if not is_pattern(source))
            starts = tuple(sorted({0, *(first[self._sample_axis] for first, _ in corners)}))
            chunk = _chunk_shape(dataset, self._path)
            if not chunk:
                return StoredLayout(row_bytes, least_read(self._path, row_bytes), 1, starts)
            height, cache_bytes = chunk[self._sample_axis], dataset.id.get_access_plist().get_chunk_cache()[1]
            if dataset.nbytes <= cache_bytes or (self.decoded and self.decoded.has_copy):
                return StoredLayout(row_bytes, 0, height, starts)
            # HDF5 reads single rows of a chunk that is too large for its cache, unless it is compressed.
            has_filters = dataset.is_virtual or dataset.id.get_create_plist().get_nfilters()
            is_read_whole = has_filters or math.prod(chunk) * dataset.dtype.itemsize <= cache_bytes
            return StoredLayout(row_bytes, height * row_bytes if is_read_whole else row_bytes, height, starts)

    def unstored(self) -> Unstored:
        """What the dataset lacks. It opens each file of a virtual dataset. Raises DataError."""
        unstored = Unstored()
        with _nothing_collected():
            unstored.add_dataset(self._virtual.dataset if self._virtual else self._dataset, self._path, self._coding)
        return unstored

    def close(self) -> None:
        """Free the handles of the dataset. No row can be read afterwards."""
        with _nothing_collected():
            vars(self._dataset).clear()  # h5py has no method that closes the property lists which it caches
            if self._virtual:
                vars(self._virtual.dataset).clear()

    def _read(self, rows: Indices) -> np.ndarray:
        if self.decoded and self.decoded.has_copy:
            return self.decoded[rows]
        if self._contiguous:
            return self._contiguous[rows]
        wanted, places = np.unique(rows, return_inverse=True)
        first, stop = int(wanted[0]), int(wanted[-1]) + 1
        with reading(f"{self._path}: rows {first} to {stop - 1}"), _nothing_collected():
            blocks = self._virtual.blocks(wanted) if self._virtual else [(self._dataset, wanted)]
            parts = [
                _rows_of(dataset.asstr("utf-8") if self._is_text else dataset, some, self._sample_axis)
                for dataset, some in blocks
            ]
        return (parts[0] if len(parts) == 1 else np.concatenate(parts))[places]


def _close_if_open(rows: weakref.ref[HdfRows]) -> None:
    """HDF5's exit handler crashes on the open property list of a virtual dataset, and `fast_exit` frees no objects."""
    if alive := rows():
        alive.close()


def _rows_of(dataset: Any, rows: Indices, axis: int) -> np.ndarray:
    """Distinct ascending rows along an axis, which becomes the first."""

    def read(selection: slice | Indices) -> np.ndarray:
        return np.moveaxis(np.asarray(dataset[(*[slice(None)] * axis, selection)]), axis, 0)

    first, stop = int(rows[0]), int(rows[-1]) + 1
    if stop - first == len(rows):
        return read(slice(first, stop))
    return read(slice(first, stop))[rows - first] if stop - first <= _DENSE * len(rows) else read(rows)


def _read_region(dataset: Any, virtual: VirtualRows | None, path: Place, axis: int, region: Region) -> list[np.ndarray]:
    """The first slice of `region` is along `axis`, which becomes the first."""
    rows, *others = region
    parts = []
    with reading(f"{path}: rows {rows.start} to {rows.stop - 1}"), _nothing_collected():
        wanted = np.arange(rows.start, rows.stop)
        for block, some in virtual.blocks(wanted) if virtual else [(dataset, wanted)]:
            selection = (*others[:axis], slice(some[0], some[-1] + 1), *others[axis:])
            parts.append(np.moveaxis(block[selection], axis, 0))
    return parts


def _chunk_shape(dataset: Any, path: Place) -> tuple[int, ...] | None:
    """None without chunks. The first file of a virtual dataset stands for all."""
    if not dataset.is_virtual:
        return cast(tuple[int, ...] | None, dataset.chunks)
    for source in dataset.virtual_sources()[:1]:
        with suppress(OSError, KeyError, DataError):  # the name may be a pattern; reading reports a damaged file
            with mapped_file(dataset, path, source) as file:
                chunk = file[source.dset_name].chunks
            if chunk and len(chunk) <= dataset.ndim:
                return (*[1] * (dataset.ndim - len(chunk)), *chunk)  # a file may be one sample
    return None


def _open_file(h5py: Any, path: Place) -> Any:
    """Only writers need locks. Without them a read-only file can also be opened on file systems without locks."""
    if not isinstance(path, Path):
        return h5py.File(opened(path), "r", locking=False)
    access = h5py.h5p.create(h5py.h5p.FILE_ACCESS)
    access.set_file_locking(False, ignore_when_disabled=False)
    access.set_sieve_buf_size(0)  # HDF5 would read 64 KiB for each row of a dataset without chunks
    return h5py.File(h5py.h5f.open(os.fsencode(path), h5py.h5f.ACC_RDONLY, access))


def open_source(options: SourceOptions) -> ArraySource:
    """Datasets of an HDF5 file. The file stays open, read-only, as long as the source exists."""
    h5py = import_for("hdf5", "h5py", "h5py")
    path = existing_file(options.path, "an HDF5 file")
    with reading(str(path)), _nothing_collected():
        return _source(h5py, _open_file(h5py, path), path, options)


def _source(h5py: Any, file: Any, path: Place, options: SourceOptions) -> ArraySource:
    datasets, is_legacy = _datasets(h5py, file, options), options.legacy_netcdf
    variables = Variables(datasets, str(path), options.trained_grids) if options.netcdf == "all" else None
    datasets = variables.datasets if variables else datasets
    names = Names(datasets, "array", path)
    reasons: dict[str, str] = {}

    def no_features(target: str, candidates: Sequence[str]) -> dict[str, str]:
        reasons.update(variables.no_features(target, candidates) if variables else {})
        return reasons

    def existing(name: str) -> Any:
        if datasets[name] is None:
            link = file.get(name, getlink=True)
            place = f"{getattr(link, 'filename', '')} {link.path}".strip()
            problem = "does not exist: select other datasets with data.features"
            if hasattr(link, "filename") and (path.parent / link.filename).is_file():
                problem = "cannot be opened: it may lack the dataset, or there are more linked files than ulimit -n"
            raise DataError(f'{path}: "{name}" is a link to {place}, which {problem}')
        return datasets[name]

    read_whole = cache(partial(_read_whole, h5py, path))
    files: list[Place | None] = [path]
    lacks: dict[str, list[str]] = {}
    with_ignored_range: list[str] = []

    def load(name: str) -> RowArray:
        dataset = existing(name)
        is_text = h5py.check_string_dtype(dataset.dtype) is not None
        with reading(f'{path}: the description of "{name}"'):
            sample_axis = variables.axis_of(name, samples) if variables else 0
            rows = HdfRows(dataset, path, is_text, options.netcdf, name == chosen.target, sample_axis, is_legacy)
            unstored = options.catalog.get(f"storage of {name}", rows.unstored)
            lacks[name] = unstored.notes(options)
            load_filters(unstored.filters, f'{path}: "{name}"')
            files.extend(rows.files)
            if rows.ignores_range:
                with_ignored_range.append(name)
            if not (variables and rows.shape):
                return rows
            rows.grid = variables.grid(name, sample_axis, rows.shape[1:], read_whole)
            if not (dataset.is_virtual and name in used) or sample_axis or options.other_grid == "as stored":
                return rows
            parts = options.catalog.get(f"grids of {name}", lambda: merge_parts(_joined_parts(h5py, dataset, path)))
            return JoinedRows(name, rows, rows.grid, parts) if parts else rows

    coordinates = variables.coordinates if variables else ()
    chosen = choose_arrays(options, names, lambda name: existing(name).ndim, no_features, coordinates)
    used = {*chosen.features, chosen.target}
    samples = variables.sample_dimension(chosen.target, chosen.features) if variables else ""
    if variables and not options.trained_grids:
        variables.check_order(samples, chosen.features)
    groups = {why: [f'"{name}"' for name in reasons if reasons[name] == why] for why in dict.fromkeys(reasons.values())}
    unused = "; ".join(f"{shown(group)} ({why})" for why, group in groups.items())
    notes = [f"no features, unless data.features names them: {unused}"] if unused else []
    if variables and any(variables.axis_of(name, samples) for name in used):
        notes.append(f'the samples are read along the axis "{samples}", as in training')
    source = array_source(options, names, chosen, load, notes)
    source.notes += tuple(note for of_dataset in lacks.values() for note in of_dataset)
    source.notes += tuple(notes_on_ignored_ranges(with_ignored_range))
    source.files = None if None in files else sorted({file for file in files if file}, key=str)
    return source


def _read_whole(h5py: Any, path: Place, dataset: Any) -> np.ndarray:
    """The values of a coordinate. One rule reads them in all runs, because they are compared with recorded grids."""
    load_filters(filters_of(dataset), f'{path}: "{dataset.name}"')
    rows = HdfRows(dataset, path, h5py.check_string_dtype(dataset.dtype) is not None, is_legacy=True)
    return rows[np.arange(rows.shape[0])]


def _joined_parts(h5py: Any, dataset: Any, path: Place) -> Iterator[JoinedPart]:
    """The files that give whole samples to a virtual dataset, in the order of these samples."""
    sample_shape = dataset.shape[1:]
    sources = [source for source in mappings(dataset) if source.file_name != "." and not is_pattern(source)]
    for source in sorted(sources, key=lambda source: source.vspace.get_select_bounds()):
        first, last = source.vspace.get_select_bounds()
        rows = range(first[0], last[0] + 1)
        if source.vspace.get_select_npoints() != len(rows) * math.prod(sample_shape):
            continue
        name = source.dset_name.lstrip("/")
        with mapped_file(dataset, path, source) as file:
            variables = Variables(_datasets(h5py, file, SourceOptions("", target=name)), source.file_name)
            if variables.datasets.get(name) is None:
                continue
            shape = variables.datasets[name].shape
            sample_axis = 0 if len(shape) > len(sample_shape) else None  # a file may be one sample
            shape = shape if sample_axis is None else shape[1:]
            if math.prod(shape) == math.prod(sample_shape):
                grid = variables.grid(name, sample_axis, shape, partial(_read_whole, h5py, path))
                yield JoinedPart(rows, source.file_name, grid)


def _datasets(h5py: Any, file: Any, options: SourceOptions) -> dict[str, Any]:
    """Each dataset by one name, sorted: links can give the same dataset several names, but it must be used only once.

    Requested names are preferred, then common names of targets, then the shortest path. A broken link is None, so that
    opening it raises an error with its name.
    """
    names: dict[Any, list[str]] = {}

    def walk(group: Any, prefix: str, above: list[Any]) -> None:
        for key in group:
            item = group.get(key)
            if isinstance(item, h5py.Group) and item not in above:
                walk(item, f"{prefix}{key}/", [*above, item])
            elif item is None or isinstance(item, h5py.Dataset):
                names.setdefault(f"{prefix}{key}" if item is None else item, []).append(f"{prefix}{key}")

    walk(file, "", [file["/"]])
    asked = {*options.features, options.target}

    def preference(name: str) -> tuple[bool, bool, int, str]:
        return name not in asked, name.casefold() not in TARGET_NAMES, name.count("/"), name

    found = {min(same, key=preference): None if isinstance(item, str) else item for item, same in names.items()}
    return {name: found[name] for name in sorted(found)}


def _files_of(dataset: Any, path: Place) -> list[Place | None]:
    """Raises DataError if a file with values of a virtual dataset is not where HDF5 looks for it."""
    files: list[Place | None] = [file_of(dataset, path)]
    if dataset.external:
        files.append(None)
    if not dataset.is_virtual:
        return files
    for name in dict.fromkeys(source.file_name for source in dataset.virtual_sources()):
        if "%" in name:  # a pattern for as many files as there are
            files.append(None)
        elif name != ".":  # the same file
            files.append(find_file(dataset, path, name))
    return files


class VirtualRows:
    """A virtual dataset that is read in blocks of rows, and opened again before it holds too many files.

    HDF5 keeps every file open that it has read.
    """

    def __init__(self, dataset: Any) -> None:
        """Takes over the dataset, which must have no other handle."""
        self.dataset = dataset
        self._file, self._name = dataset.file, dataset.name
        starts = sorted(source.vspace.get_select_bounds()[0][0] for source in mappings(dataset))
        self._bounds = np.unique([0, *starts[::_FILES_IN_BLOCK], len(dataset)])
        self._open_blocks: set[int] = set()

    def blocks(self, rows: Indices) -> Iterator[tuple[Any, Indices]]:
        """Ascending rows in pieces, each with the dataset from which to read it before the next is requested."""
        for block, places, _ in by_piece(rows, self._bounds):
            if block not in self._open_blocks and len(self._open_blocks) == _OPEN_BLOCKS:
                self.dataset.id.close()
                self.dataset, self._open_blocks = self._file[self._name], set()
            self._open_blocks.add(block)
            yield self.dataset, rows[places]


def has_many_files(dataset: Any) -> bool:
    """Whether a virtual dataset consists of more parts than should be open together."""
    return len(dataset.virtual_sources()) > _FILES_IN_BLOCK * _OPEN_BLOCKS
