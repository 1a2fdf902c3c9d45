"""NumPy's files: a pair of .npy files, a folder of them, or an .npz archive.

They are mapped, so only the used parts are loaded.
"""

from __future__ import annotations

import math
import os
import struct
import zipfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import IO, Literal

import numpy as np

from hpctrain.base.small_reads import open_for_small_reads
from hpctrain.data.sources.arrays import ArraySource, array_source, choose_arrays, name_for, rows_at
from hpctrain.data.sources.catalog import Catalog
from hpctrain.data.sources.compressed_rows import LEAST_SHARED_BYTES, CompressedRows
from hpctrain.data.sources.files import (
    Place,
    check_memory,
    existing,
    list_folder,
    mapped,
    opened,
    reading,
)
from hpctrain.data.sources.names import TARGET_NAMES, Names, shown
from hpctrain.data.sources.remote import RemotePath
from hpctrain.data.sources.source import RowArray, SourceOptions
from hpctrain.errors import DataError

_PARTNERS = (
    ("x", "y"), ("X", "y"), ("X", "Y"), ("images", "labels"), ("image", "label"), ("data", "labels"),
    ("features", "labels"), ("features", "targets"), ("inputs", "targets"), ("inputs", "labels"),
)  # fmt: skip
_PIECE_BYTES = 8 * 2**20
_LOCAL_HEADER = struct.Struct("<26xHH")  # of a member of a zip file: the lengths of its name and of its extra field


def open_source(options: SourceOptions) -> ArraySource:
    """Arrays from an .npz archive, from all .npy files of a folder, or from one .npy file and its target beside it."""
    path = existing(options.path, "a .npy file, an .npz archive, or a folder of .npy files")
    if path.is_dir():
        return _open_folder(options, path)
    if path.suffix.lower() == ".npy":
        return _open_pair(options, path)
    if isinstance(path, RemotePath):
        with reading(str(path)), path.open() as file:  # if a server fails, zipfile reports that there is no archive
            file.seek(-1, os.SEEK_END)
            file.read(1)
    if not zipfile.is_zipfile(opened(path)):
        raise DataError(f"{path} is neither a .npy file nor a complete .npz archive")
    return _open_archive(options, path)


def _open_folder(options: SourceOptions, path: Place) -> ArraySource:
    files = _arrays_in(path, options.catalog)
    if not files:
        raise DataError(f"{path} contains no .npy files; {list_folder(path).describe()}")
    names = Names(files, "array", path)

    opened_files: list[Place] = []

    def load(name: str) -> RowArray:
        opened_files.append(files[name])
        return _map(files[name])

    chosen = choose_arrays(options, names, lambda name: len(_map(files[name]).shape))
    source = array_source(options, names, chosen, load)
    source.files = sorted({*opened_files}, key=str)
    return source


def _arrays_in(folder: Place, catalog: Catalog) -> dict[str, Place]:
    """The .npy files of a folder by the names of their arrays."""

    def names() -> list[str]:
        inside: Iterable[Place] = folder.iterdir()
        # macOS keeps the attributes of x.npy in ._x.npy.
        return sorted(file.name for file in inside if file.suffix.lower() == ".npy" and file.name[:2] != "._")

    return {name[: -len(".npy")]: folder / name for name in catalog.get("files", names)}


def _open_pair(options: SourceOptions, path: Place) -> ArraySource:
    if options.features not in ((), (path.stem,)):
        raise DataError(
            f"data.features selects arrays of a folder or an archive, but data.path is a single array, {path}"
        )
    if options.targets != "read":
        return ArraySource(path, {path.stem: _map(path)}, None)
    beside = {name: file for name, file in _arrays_in(path.parent, options.catalog).items() if file.name != path.name}
    target = _target_beside(options, path, [*beside])
    source = ArraySource(path, {path.stem: _map(path)}, (target, _map(beside[target])), are_values=options.are_values)
    source.files = [path, beside[target]]
    return source


def _target_beside(options: SourceOptions, path: Place, beside: list[str]) -> str:
    """The array in the same folder with the targets of `path`: with the requested name, or a common one."""
    if options.target:
        return Names(beside, ".npy file beside it called", path).pick(name_for(options.role, options.target, beside))
    usual = [path.stem.replace(old, new, 1) for old, new in _PARTNERS if old in path.stem]
    for name in [*usual, *TARGET_NAMES]:
        if name in beside:
            return name
    tried = ", ".join(f"{name}.npy" for name in [*usual, *TARGET_NAMES])
    raise DataError(f"no targets found for {path} (tried {tried}): set data.target to their array")


def _open_archive(options: SourceOptions, path: Place) -> ArraySource:
    with reading(str(path)), open_for_small_reads(path) as file, zipfile.ZipFile(file) as archive:
        members = {info.filename.removesuffix(".npy"): info for info in archive.infolist()}
    names, map_once = Names(sorted(members), "array", path), cache(mapped)
    with ExitStack() as stack:

        @cache
        def for_large_reads() -> zipfile.ZipFile:
            """Opened once, as that takes time in proportion to the number of arrays."""
            stack.callback(for_large_reads.cache_clear)  # `read_columns` may load an array later
            return stack.enter_context(_archive_for_large_reads(path))

        @cache
        def load(name: str) -> RowArray:
            with reading(f'{path}: array "{name}"'):
                if members[name].compress_type == zipfile.ZIP_STORED:
                    return _map(path, _offset(path, members[name]), map_once)
                return _decompress(path, for_large_reads(), members[name])

        chosen = choose_arrays(options, names, lambda name: len(load(name).shape))
        used = [name for name in (*chosen.features, chosen.target) if name]
        compressed = [name for name in used if members[name].compress_type != zipfile.ZIP_STORED]
        compressed = [name for name in compressed if not isinstance(load(name), CompressedRows)]
        return array_source(options, names, chosen, load, [_compressed_note(compressed)] if compressed else [])


def _archive_for_large_reads(path: Place) -> zipfile.ZipFile:
    return zipfile.ZipFile(path.open(ahead_bytes=_PIECE_BYTES) if isinstance(path, RemotePath) else path)


@contextmanager
def _values_of(path: Place, member: zipfile.ZipInfo) -> Iterator[IO[bytes]]:
    with _archive_for_large_reads(path) as archive, archive.open(member) as file:
        _read_header(file)
        yield file


def _compressed_note(names: list[str]) -> str:
    return (
        f"{shown(names)} compressed, so every rank reads it completely into memory; np.savez, without compression, "
        "makes a file that is mapped"
    )


def _offset(path: Place, member: zipfile.ZipInfo) -> int:
    """The position of an uncompressed archive member in the file."""
    with open_for_small_reads(path) as file:
        file.seek(member.header_offset)
        name_bytes, extra_bytes = _LOCAL_HEADER.unpack(file.read(_LOCAL_HEADER.size))
    return member.header_offset + _LOCAL_HEADER.size + int(name_bytes) + int(extra_bytes)


def _map(path: Place, offset: int = 0, map_file: Callable[[Place], np.ndarray] = mapped) -> RowArray:
    """The array whose .npy header begins at `offset`, mapped read-only, or read by rows from a URL."""
    with reading(str(path)):
        with open_for_small_reads(path) as file:
            file.seek(offset)
            shape, order, dtype = _read_header(file)
            offset = file.tell()
        return rows_at(path, offset, shape, dtype, order, map_file)


def _decompress(path: Place, archive: zipfile.ZipFile, member: zipfile.ZipInfo) -> RowArray:
    """A compressed array of an archive, after checking that its header does not specify more data than there are."""
    with archive.open(member) as file:
        shape, order, dtype = _read_header(file)
        num_bytes = math.prod(shape) * dtype.itemsize
        if file.tell() + num_bytes != member.file_size:
            raise ValueError(f"its header specifies {num_bytes:,} bytes, but it has {member.file_size - file.tell():,}")
        name = f'{path}: array "{member.filename.removesuffix(".npy")}"'
        if num_bytes >= LEAST_SHARED_BYTES and shape and order == "C":
            return CompressedRows(name, path, shape, dtype, partial(_values_of, path, member))
        check_memory(name, num_bytes)
        return np.frombuffer(bytearray(file.read()), dtype).reshape(shape, order=order)


def _read_header(file: IO[bytes]) -> tuple[tuple[int, ...], Literal["F", "C"], np.dtype]:
    """Shape, order and dtype of the array that begins here."""
    version = np.lib.format.read_magic(file)
    read = {(1, 0): np.lib.format.read_array_header_1_0, (2, 0): np.lib.format.read_array_header_2_0}[version]
    shape, is_fortran, dtype = read(file)
    if dtype.hasobject:
        raise ValueError("it contains Python objects, which are not supported in files: save numbers or strings")
    return shape, "F" if is_fortran else "C", dtype
