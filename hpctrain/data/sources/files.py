"""Finds files, and handles missing, hidden and compressed ones."""

from __future__ import annotations

import difflib
import gzip
import io
import mmap
import os
import re
import struct
import tempfile
import tokenize
import zipfile
import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeAlias

import numpy as np

from hpctrain.base.fresh_files import afresh
from hpctrain.base.small_reads import open_for_small_reads
from hpctrain.base.system_calls import FileMapping
from hpctrain.base.url import is_url
from hpctrain.data.sources.catalog import PackedList, note_progress
from hpctrain.data.sources.encrypted import encrypted_path
from hpctrain.data.sources.formats import HEAD_BYTES, other_format
from hpctrain.data.sources.remote import RemotePath
from hpctrain.errors import DataError, HpctrainError

Place: TypeAlias = Path | RemotePath
"""The location of data: on this machine, or at a URL."""

HIDDEN = (".", "_")
"""The beginnings of names that are not read in a folder, as in Spark and Arrow."""

# What operating systems, tools and the writers of tables leave in a folder. It is no data, so it needs no note.
_SYSTEM_NAMES = re.compile(
    r"\.DS_Store|\._.*|__MACOSX|Thumbs\.db|desktop\.ini|\.git(attributes|ignore|keep)?|\.ipynb_checkpoints|__pycache__"
    r"|\..*\.crc|_SUCCESS|_(common_|spark_)?metadata|_temporary|_(started|committed)_.*|_predictions\.json"
)
_PIECE_BYTES = 16 * 2**20
_SMALL_BYTES = 16 * 2**10  # such files are not mapped: Linux allows a process 65,530 mappings
_GZIP = b"\x1f\x8b"
_EXPECTED = {
    "csv": "a CSV file", "text": "text", "npy": "a NumPy file", "parquet": "a Parquet file", "hdf5": "an HDF5 file",
    "idx": "an IDX file", "cifar": "a binary CIFAR file", "images": "a folder of images",
}  # fmt: skip
_RAISED_BY_LIBRARIES = (
    OSError, EOFError, ValueError, LookupError, RuntimeError, SyntaxError, MemoryError, OverflowError,
    struct.error, zlib.error, tokenize.TokenError, zipfile.BadZipFile,
)  # fmt: skip


@dataclass(frozen=True)
class FileList:
    """The files below `root` that `entries_of` has listed, maybe in a copy on another node."""

    root: Place
    entries: PackedList

    @staticmethod
    def entries_of(root: Place, files: Iterable[Place]) -> PackedList:
        """Relative paths; at a URL also the sizes and ETags that the listing gave, which saves a request for each."""

        def entry_of(file: Place) -> tuple[str | int | None, ...]:
            name = "/".join(parts_below(root, file))
            if not isinstance(file, RemotePath):
                return name, None
            if file.path in file.etags:
                return name, file.sizes.get(file.path), file.etags[file.path]
            return name, file.sizes.get(file.path)

        return PackedList(map(entry_of, files))

    def __len__(self) -> int:
        return len(self.entries)

    def __getitem__(self, number: int) -> Place:
        return self._file(*self.entries[number])

    def __iter__(self) -> Iterator[Place]:
        return (self._file(*entry) for entry in self.entries)

    def _file(self, name: str, size: int | None, etag: str | None = None) -> Place:
        file = self.root / name if name else self.root
        if not isinstance(file, RemotePath) or size is None:
            return file
        return replace(file, sizes={file.path: size}, etags=file.etags if etag is None else {file.path: etag})


@dataclass(frozen=True)
class FolderListing:
    """The sorted `files` below `root`, and the `hidden` files and folders that their names have kept out of them."""

    root: Place
    files: list[Place]
    hidden: list[Place]

    def notes_on_rest(self, chosen: Collection[Place]) -> tuple[str, ...]:
        """Notes that count all that is not among the `chosen` files, except the files of systems and tools."""
        notes = []
        others = _without_system_files({*self.files} - {*chosen})
        if endings := Counter(path.suffix.lower() or "without an ending" for path in others):
            most_first = sorted(endings.items(), key=lambda its: (-its[1], its[0]))
            counts = ", ".join(f"{count:,} {ending}" for ending, count in most_first)
            notes.append(f"{self.root}: files that are not read: {counts}")
        if hidden := _without_system_files(self.hidden):
            notes.append(
                f"{self.root}: files and folders that are not read because of the first character of their name: "
                f"{len(hidden):,}, such as {'/'.join(parts_below(self.root, hidden[0]))}"
            )
        return (*notes,)

    def describe(self) -> str:
        """For a message on a folder without the expected files: which ones it has."""
        if self.files:
            return f"found {len(self.files):,} others, such as {self.files[0].name}"
        if hidden := _without_system_files(self.hidden):
            return f"found only names that are hidden by their first character, such as {hidden[0].name}"
        return "found no files at all"


def _without_system_files(paths: Iterable[Place]) -> list[Place]:
    return [path for path in paths if not _SYSTEM_NAMES.fullmatch(path.name)]


def place_of(path: str) -> Place:
    """The file or folder at a path or URL, which may not exist."""
    return encrypted_path(path) or (RemotePath.at(path) if is_url(path) else Path(path).expanduser())


def existing(path: str, expected: str) -> Place:
    """The path or URL of an existing file or folder. Raises DataError if there is none."""
    if isinstance(remote := place_of(path), RemotePath):
        if remote.exists():
            return remote
        raise DataError(f"{remote} does not exist or cannot be accessed: expected {expected}")
    return existing_here(path, expected)


def existing_here(path: str, expected: str) -> Path:
    """The path of an existing file or folder.

    Raises DataError with the most similar name beside it if there is none.
    """
    place = afresh(Path(path).expanduser())
    # From Python 3.14, `exists` also says no for a path that must not be read.
    with suppress(FileNotFoundError, NotADirectoryError, ValueError):
        place.stat()
        return place
    beside = [entry.name for entry in place.parent.iterdir()] if place.parent.is_dir() else []
    near = difflib.get_close_matches(place.name, beside, n=1)
    nearest = f'; the nearest name there is "{near[0]}"' if near else ""
    raise DataError(f"{place} does not exist: expected {expected}{nearest}")


def existing_file(path: str, expected: str) -> Place:
    """The path of an existing file. Raises DataError if it is missing or a folder."""
    place = existing(path, expected)
    if not place.is_file():
        raise DataError(f"{place} is a folder: expected {expected}")
    return place


@contextmanager
def reading(what: str, *own: type[Exception]) -> Iterator[None]:
    """Context for calls of a library that reads a file: its errors for damaged files become a DataError.

    `own` are exceptions of the library that do not derive from Python's.
    """
    damage: tuple[type[Exception], ...] = (*_RAISED_BY_LIBRARIES, *own)
    try:
        yield
    except HpctrainError:
        raise
    except damage as error:
        reason = " ".join(str(error).split()) or type(error).__name__
        raise DataError(f"{what} cannot be read: {reason}") from error


def parts_below(root: Place, file: Place) -> tuple[str, ...]:
    """The names of the folders between `root` and a file in it, and of the file."""
    if isinstance(file, RemotePath):
        return file.relative_to(root).parts if isinstance(root, RemotePath) else ()
    return file.relative_to(str(root)).parts


def num_bytes(place: Place) -> int:
    """The size of a file."""
    return place.num_bytes() if isinstance(place, RemotePath) else place.stat().st_size


def opened(place: Place) -> Path | io.BufferedReader:
    """The argument for libraries that read a file: its path, or for a URL a file object that reads only what is
    needed.
    """
    return place.open() if isinstance(place, RemotePath) else place


def mapped(place: Place) -> np.ndarray:
    """The bytes of a file, (n,) uint8 and read-only: mapped, or for a URL read into memory.

    No file stays open: a folder may have more files than a process may open.
    """
    if isinstance(place, RemotePath):
        check_memory(str(place), place.num_bytes())
        return place.read()
    with place.open("rb", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        if size <= _SMALL_BYTES:
            return np.frombuffer(file.readall(), np.uint8)
        return np.asarray(FileMapping(file.fileno(), size, mmap.MAP_SHARED, read_only=True))


def release_pages(part: np.ndarray) -> None:
    """Take a contiguous part of a `mapped` file out of this process's resident memory; the page cache keeps it."""
    base: object = part
    while isinstance(base, np.ndarray):
        base = base.base
    if isinstance(base, FileMapping) and part.flags.c_contiguous and part.size:
        start = part.ctypes.data - np.asarray(base).ctypes.data
        first = start - start % _PIECE_BYTES  # a page fault also maps pages before it
        with suppress(OSError):  # locked pages stay
            base.madvise(mmap.MADV_DONTNEED, first, start - first + part.nbytes)


def list_folder(folder: Place, hidden: tuple[str, ...] = HIDDEN) -> FolderListing:
    """All files in a folder and its subfolders; names that begin with one of `hidden` are left out.

    Links to folders are followed, except those that lead back into this folder, whose files are already included.
    Raises DataError for a folder that cannot be listed, and for a broken link that may stand for one.
    """
    if isinstance(folder, RemotePath):
        return listing_of(folder, folder.files(hidden), hidden)
    root, found, left_out = folder.resolve(), [], []
    entered = {root}

    def is_new(path: Path) -> bool:
        if not path.is_symlink():
            return True
        real = path.resolve()
        is_here = real in entered or root in real.parents or real in root.parents
        entered.add(real)
        return not is_here

    def refuse(error: OSError) -> None:
        if Path(error.filename).name != "lost+found":  # of the file system, and only for root
            raise DataError(f"the folder {error.filename} cannot be read: {error.strerror}") from None

    for place, folders, names in os.walk(folder, onerror=refuse, followlinks=True):
        note_progress()
        left_out += [Path(place, name) for name in (*folders, *names) if name.startswith(hidden)]
        folders[:] = [name for name in sorted(folders) if not name.startswith(hidden) and is_new(Path(place, name))]
        for path in (Path(place, name) for name in names if not name.startswith(hidden)):
            if path.is_file():
                found.append(path)
            elif path.is_symlink():
                _refuse_lost_folder(path)
                found.append(path)  # reading reports a broken link to a file
    return FolderListing(folder, [*sorted(found)], [*sorted(left_out)])


def listing_of(folder: Place, files: Iterable[Place], hidden: tuple[str, ...]) -> FolderListing:
    """The listing of these sorted files, among which may be hidden ones."""
    visible = []
    left_out: dict[str, None] = {}
    for file in files:
        parts = parts_below(folder, file)
        depth = next((depth for depth, part in enumerate(parts, 1) if part.startswith(hidden)), 0)
        if depth:
            left_out["/".join(parts[:depth])] = None
        else:
            visible.append(file)
    return FolderListing(folder, visible, [folder / name for name in left_out])


def _refuse_lost_folder(link: Path) -> None:
    """Without the folder, a job would train on a part of its data, or of its classes."""
    if not os.path.exists(link) and not link.suffix[1:2].isalpha():
        raise DataError(
            f"{link} is a link to {link.readlink()}, which does not exist here: mount that folder, or bind it into "
            "the container, or remove the link"
        )


def decompressed(name: str, content: np.ndarray) -> np.ndarray:
    """The content of a gzip file, (n,) uint8; `content` is the compressed file, and `name` is used in messages.

    Raises DataError if it is damaged or does not fit into memory.
    """
    parts, size = [], 0
    with reading(name), gzip.open(io.BytesIO(content.data)) as file:
        while part := file.read(_PIECE_BYTES):
            note_progress()
            parts.append(part)
            size += len(part)
            check_memory(name, size)
    return np.frombuffer(b"".join(parts), np.uint8)


def unpacked(path: Place, content: np.ndarray) -> tuple[np.ndarray, bool]:
    """The content of a file with these bytes, (n,) uint8, and whether gzip had compressed it."""
    is_compressed = content[:2].tobytes() == _GZIP
    return decompressed(str(path), content) if is_compressed else content, is_compressed


def mapped_copy(path: Place) -> np.ndarray:
    """The bytes of a file, mapped. One that is remote or compressed by gzip is first copied to a temporary file."""
    with reading(str(path)), open_for_small_reads(path) as stored:
        is_compressed = stored.peek(2)[:2] == _GZIP
        if isinstance(path, Path) and not is_compressed:
            return mapped(path)
        content = gzip.GzipFile(fileobj=stored) if is_compressed else stored
        with reading(f"{path}, which is copied to {tempfile.gettempdir()} (TMPDIR),"), tempfile.TemporaryFile() as copy:
            while part := content.read(_PIECE_BYTES):
                note_progress()
                copy.write(part)
            copy.flush()
            if not copy.tell():
                return np.empty(0, np.uint8)
            return np.asarray(FileMapping(copy.fileno(), copy.tell(), mmap.MAP_SHARED, read_only=True))


def check_format(path: Place, content: np.ndarray, source: str) -> None:
    """Raise DataError if a file with this beginning has a format that the source does not read, and name it."""
    if found := other_format(content[:HEAD_BYTES].tobytes(), source):
        raise DataError(f"{path} is not {_EXPECTED[source]}, but {found}") from None


def check_memory(what: str, num_bytes: int) -> None:
    """Raise DataError if reading this much at once would take more than a quarter of this machine's memory."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    if num_bytes > memory // 4:
        raise DataError(
            f"{what} takes {num_bytes / 2**30:,.0f} GiB or more in memory, but this machine has "
            f"{memory / 2**30:,.0f} GiB for all ranks: store it locally without compression, so that it can be "
            "memory-mapped"
        )
