"""The bytes of a CSV file with line feeds, in an encoding that extends ASCII: most files are mapped as they are."""

from __future__ import annotations

import codecs
from dataclasses import dataclass
from functools import partial

import numpy as np

from hpctrain.base.text import TextError, check_windows_1252, decode, marked_encoding
from hpctrain.data.sources.catalog import Catalog, note_progress
from hpctrain.data.sources.csv_index import line_of
from hpctrain.data.sources.encrypted import EncryptedPath
from hpctrain.data.sources.files import Place, check_format, mapped, mapped_copy, num_bytes, release_pages, unpacked
from hpctrain.data.sources.remote import RemotePath
from hpctrain.errors import DataError

_HEAD_BYTES = 64 * 2**10
_BLOCK_BYTES = 4 * 2**20


@dataclass(frozen=True)
class Content:
    """The text of a file.

    Attributes:
        text: (bytes,) uint8.
        encoding: of these bytes.
        notes: for the user, if the file had to be read whole, or if its encoding is inferred.
    """

    text: np.ndarray
    encoding: str = "utf-8"
    notes: tuple[str, ...] = ()


def read_content(path: Place, asked: str, catalog: Catalog, is_streamed: bool = False) -> Content:
    """The text of a file in the `asked` encoding; empty: detected. A byte order mark takes precedence.

    Raises DataError for another format, a damaged archive, and text that is not in the encoding that it claims.
    """
    if not num_bytes(path):
        return Content(np.empty(0, np.uint8))
    on_disk = is_streamed and not isinstance(path, EncryptedPath)  # decrypted bytes must stay in memory
    text, is_compressed = unpacked(path, mapped_copy(path) if on_disk else mapped(path))
    where = "encrypted" if isinstance(path, EncryptedPath) else "at a URL"
    how = [where] * (isinstance(path, RemotePath) and not on_disk) + ["compressed"] * is_compressed
    marked = marked_encoding(text[:4].tobytes())
    if marked == "utf-8-sig":
        text, marked = text[3:], "utf-8"
    if marked in ("", "utf-8"):
        check_format(path, text, "csv")
    if (asked := marked or asked) not in ("", "utf-8"):
        text = _as_utf_8(text, asked, path)
        how.append(f"in {asked.upper()}")
    start = text[:_HEAD_BYTES]
    if (start == ord("\r")).any() and not (start == ord("\n")).any():
        text = np.where(text == ord("\r"), np.uint8(ord("\n")), text)
        how.append("with lines that end in CR")
    notes = (f"{path}: {' and '.join(how)}, so every rank reads it completely into memory",) if how else ()
    if asked or (position := catalog.get("not UTF-8", lambda: _first_invalid(text))) is None:
        return Content(text, notes=notes)
    return Content(text, "cp1252", (*notes, catalog.get("encoding", lambda: _as_windows_1252(text, position, path))))


def _as_utf_8(text: np.ndarray, encoding: str, path: Place) -> np.ndarray:
    try:
        return np.frombuffer(decode(text.tobytes(), encoding).encode(), np.uint8)
    except (TextError, UnicodeError) as error:
        raise DataError(f"{path}, {error}") from error


def _first_invalid(text: np.ndarray) -> int | None:
    """The position of the first byte that is not UTF-8."""
    start = 0
    while start < len(text):
        block = text[start : start + _BLOCK_BYTES]
        try:
            is_last = start + len(block) == len(text)
            start += len(block) if block.max() < 0x80 else codecs.utf_8_decode(block.data, "strict", is_last)[1]
        except UnicodeDecodeError as error:
            return start + error.start
        release_pages(block)
        note_progress()
    return None


def _as_windows_1252(text: np.ndarray, position: int, path: Place) -> str:
    """The note of `check_windows_1252`. Raises DataError."""
    try:
        return f"{path}: {check_windows_1252(text.data, position, partial(line_of, text))}"
    except TextError as error:
        raise DataError(f"{path}, {error}") from None
