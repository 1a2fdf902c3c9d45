"""Plain text, byte by byte: the inputs of a sample are `context` bytes, its targets are the byte after each of them."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from hpctrain.base.small_reads import open_for_small_reads
from hpctrain.data.order import Indices
from hpctrain.data.sources.catalog import Catalog, PackedList, changed_file, note_progress
from hpctrain.data.sources.files import (
    FileList,
    FolderListing,
    Place,
    check_format,
    existing,
    list_folder,
    mapped,
    num_bytes,
    reading,
    unpacked,
)
from hpctrain.data.sources.formats import ENCRYPTED
from hpctrain.data.sources.remote import RemotePath
from hpctrain.data.sources.source import Source, SourceOptions, bounds_of, by_piece, without_names
from hpctrain.errors import DataError
from hpctrain.security.cipher import MAGIC
from hpctrain.security.data_folder import INDEX

_PACKED = {".gz", ".c4gh", ".tgz", ".tar", ".bz2", ".xz", ".zst", ".zip"}


class Text(Source):
    """Inputs and targets (n, context) uint8, the targets shifted by one.

    Samples are adjacent, so every byte is predicted once, and held-out samples share no target with the others. No
    sample crosses the end of a file; the rest at the end of a file is not used.
    """

    is_tokens = True

    def __init__(
        self,
        name: str,
        files: Sequence[Place] | FileList,
        sizes: np.ndarray,
        context: int,
        contents: Mapping[int, np.ndarray],
    ) -> None:
        """`sizes`: of the texts. `contents`: by their numbers, of files that were read into memory."""
        self.name, self.files = name, files
        self.input_shape = (context,)
        self.labels = np.arange(256)
        self._files, self._sizes, self._contents = files, sizes, contents
        self._bounds = bounds_of((np.maximum(sizes - 1, 0) // context).tolist())
        self._window = np.arange(context + 1)
        if self._contents:
            names = ", ".join(files[number].name for number in contents)
            self.notes = (f"{name}: compressed, so every rank reads it completely into memory: {names}",)
        if not len(self):
            longest = max(sizes)
            raise DataError(
                f"{name} is too short: its longest file has {longest:,} bytes, but a sample needs {context + 1:,} "
                "(data.context, and one more to predict)"
            )

    def __len__(self) -> int:
        return int(self._bounds[-1])

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Samples at these rows."""
        context = self.input_shape[0]
        windows = np.empty((len(rows), context + 1), np.uint8)
        for piece, places, local in by_piece(rows, self._bounds):
            file, starts = self._files[piece], local * context
            if isinstance(file, RemotePath) and piece not in self._contents:
                with reading(str(file)):
                    windows[places] = file.read_rows(starts, context + 1)
            else:  # not kept, because the number of mappings is limited
                with reading(str(file)):
                    content = self._contents[piece] if piece in self._contents else mapped(file)
                if len(content) < self._sizes[piece]:
                    raise changed_file(file, f"{len(content):,} bytes", f"{self._sizes[piece]:,}")
                windows[places] = content[starts[:, None] + self._window]
        return windows[:, :-1], windows[:, 1:]

    def where(self, row: int, position: int | None = None) -> str:
        """The file, and the byte at which the sample begins."""
        piece, _, (local,) = next(by_piece(np.array([row]), self._bounds))
        return f"{self._files[piece]}, byte {int(local) * self.input_shape[0]:,}"


def open_source(options: SourceOptions) -> Text:
    """The bytes of a file, or of all files of a folder and its subfolders, in the order of their names.

    Files compressed by gzip are decompressed. Raises DataError for other archives.
    """
    without_names(options, "text")
    path = existing(options.path, "a text file or a folder of them")
    catalog = Catalog() if path.is_file() else options.catalog
    entries, stored_sizes, to_check, on_others = catalog.get("files", lambda: _list_texts(path))
    files, sizes = FileList(path, entries), stored_sizes.copy()
    contents, notes = {}, []
    for number in to_check:
        file = files[number]
        content, is_compressed = unpacked(file, mapped(file))
        check_format(file, content, "text")
        if is_compressed:
            contents[number], sizes[number] = content, len(content)
        if re.match(rb"\xff\xfe|\xfe\xff|.?\0", content[:2].tobytes()):
            notes.append(f"{file} looks like UTF-16, and the model learns its bytes: save it as UTF-8")
    text = Text(str(path), files, sizes, options.context, contents)
    text.notes += (*notes[:1], *on_others)
    return text


def _list_texts(path: Place) -> tuple[PackedList, np.ndarray, list[int], tuple[str, ...]]:
    """The files, their sizes, the numbers of those whose format is checked (among many, only archives), and notes."""
    listing = FolderListing(path, [path], []) if path.is_file() else list_folder(path)
    files = listing.files
    if not files:
        raise DataError(f"{path} holds no files to read; {listing.describe()}")
    for file in (files[0], *(file for file in files if file.name == INDEX)):  # a model would learn any bytes
        with open_for_small_reads(file) as opened:
            if opened.read(len(MAGIC)) == MAGIC:
                raise DataError(f"{file} is {ENCRYPTED}")
    sizes, to_check = np.empty(len(files), np.int64), []
    for number, file in enumerate(files):
        note_progress()
        sizes[number] = num_bytes(file)
        if sizes[number] and (file.suffix.lower() in _PACKED or (len(files) == 1 and isinstance(file, Path))):
            to_check.append(number)
    return FileList.entries_of(path, files), sizes, to_check, listing.notes_on_rest(files)
