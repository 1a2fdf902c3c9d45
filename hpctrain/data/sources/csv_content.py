"""The bytes of a CSV file with line feeds, in an encoding that extends ASCII: most files are mapped as they are."""

from __future__ import annotations

import codecs
import re
from dataclasses import dataclass

import numpy as np

from hpctrain.data.sources.catalog import Catalog, note_progress
from hpctrain.data.sources.csv_index import line_of
from hpctrain.data.sources.encrypted import EncryptedPath
from hpctrain.data.sources.files import Place, check_format, mapped, num_bytes, release_pages, unpacked
from hpctrain.data.sources.remote import RemotePath
from hpctrain.errors import DataError

_UTF_8_MARK = np.frombuffer(codecs.BOM_UTF8, np.uint8)
_ENCODINGS = {  # by how a file begins; without a mark, ASCII in 16 bits shows by its zeros
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_HEAD_BYTES = 64 * 2**10
_BLOCK_BYTES = 4 * 2**20
_IN_UTF_8 = re.compile(rb"[\xc2\xc3][\x80-\xbf]|\xe2[\x80-\xbf]{2}")  # in Windows-1252 nonsense, such as "Ã©"
_NOT_WESTERN = re.compile(rb"[\x81\x8d\x8f\x90\x9d]|[\x80-\xff]{4}")  # undefined bytes, or words of other scripts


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


def read_content(path: Place, asked: str, catalog: Catalog) -> Content:
    """The text of a file in the `asked` encoding; empty: detected. A byte order mark takes precedence.

    Raises DataError for another format, a damaged archive, and text that is not in the encoding that it claims.
    """
    if not num_bytes(path):
        return Content(np.empty(0, np.uint8))
    text, is_compressed = unpacked(path, mapped(path))
    where = "encrypted" if isinstance(path, EncryptedPath) else "at a URL"
    how = [where] * isinstance(path, RemotePath) + ["compressed"] * is_compressed
    if np.array_equal(text[:3], _UTF_8_MARK):
        text, asked = text[3:], "utf-8"
    if not (marked := _marked_encoding(text[:8].tobytes())):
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


def _marked_encoding(head: bytes) -> str:
    """The encoding of a file with 16 or 32 bits for a character, detected by its first bytes; else empty."""
    for mark, encoding in _ENCODINGS.items():
        if head.startswith(mark):
            return encoding
    if len(head) >= 4 and head[0] and not head[1] and head[2] and not head[3]:
        return "utf-16-le"
    return "utf-16-be" if len(head) >= 4 and not head[0] and head[1] and not head[2] and head[3] else ""


def _as_utf_8(text: np.ndarray, encoding: str, path: Place) -> np.ndarray:
    try:
        return np.frombuffer(text.tobytes().decode(encoding).encode(), np.uint8)
    except UnicodeError as error:
        line = line_of(text, getattr(error, "start", 0))
        raise DataError(f"{path}, line {line:,} cannot be decoded as {encoding.upper()}: {error}") from error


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
    """A note that shows how the word with the byte at `position` is read.

    Raises DataError if the text does not look like Windows-1252, in which Excel saves western languages.
    """
    line = f"line {line_of(text, position):,}"
    if mixed := _IN_UTF_8.search(text.data):
        raise DataError(
            f"{path}, {line} is not in UTF-8 (byte {text[position]:#x}), but line {line_of(text, mixed.start()):,} "
            "seems to be: save the whole file as UTF-8, or set data.encoding"
        )
    if _NOT_WESTERN.search(text.data):
        raise DataError(
            f"{path}, {line} is not in UTF-8 (byte {text[position]:#x}), and the file does not look like Windows-1252: "
            'set data.encoding, such as "cp1251", "shift_jis" or "gbk", or save it as UTF-8'
        )
    before, after = (part.tobytes().decode("cp1252") for part in (text[:position][-16:], text[position:][:16]))
    word = re.split(r'[,;|"\s]', before)[-1] + re.split(r'[,;|"\t\r\n]', after)[0]
    return f'{path}: not UTF-8, so it is read as Windows-1252 ("{word}" in {line}); if that is wrong, set data.encoding'
