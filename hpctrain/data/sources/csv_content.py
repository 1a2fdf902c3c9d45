"""The bytes of a CSV file in UTF-8 and with line feeds: most files are mapped as they are."""

from __future__ import annotations

import codecs
import re
from dataclasses import dataclass

import numpy as np

from hpctrain.base.text import SET_ENCODING, TextError, codec_for, decode, not_text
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
        notes: for the user, if the file had to be read whole.
    """

    text: np.ndarray
    notes: tuple[str, ...] = ()


def read_content(
    path: Place, encoding: str, catalog: Catalog, is_streamed: bool = False, advice: str = SET_ENCODING
) -> Content:
    """The text of a file in this encoding; an empty one is UTF-8.

    Raises DataError for another format, for a damaged archive, and with the `advice` for text in another encoding.
    """
    if not num_bytes(path):
        return Content(np.empty(0, np.uint8))
    on_disk = is_streamed and not isinstance(path, EncryptedPath)  # decrypted bytes must stay in memory
    text, is_compressed = unpacked(path, mapped_copy(path) if on_disk else mapped(path))
    where = "encrypted" if isinstance(path, EncryptedPath) else "at a URL"
    how = [where] * (isinstance(path, RemotePath) and not on_disk) + ["compressed"] * is_compressed
    codec = codec_for(text[:3].tobytes(), encoding)
    is_utf_8 = codec == "utf-8-sig"
    try:
        if not codec.startswith(("utf-16", "utf-32")):  # these may look like binary data
            check_format(path, text, "csv")
        if not is_utf_8:
            text = np.frombuffer(decode(text.tobytes(), codec, advice, allows_nul=True).encode(), np.uint8)
            how.append(f"in {codec.upper()}")
        if text[:3].tobytes() == codecs.BOM_UTF8:
            text = text[3:]
        # Exports may have a NUL in a cell. One in the first line, or just after it, is half a character of UTF-16.
        if re.match(rb"[^\n]*\n?\0", text[:_HEAD_BYTES].tobytes()):
            raise not_text(1, codec, advice, has_nul=True)
        if is_utf_8 and (position := catalog.get("not UTF-8", lambda: _first_invalid(text))) is not None:
            raise not_text(line_of(text, position), codec, advice)
    except TextError as error:
        raise DataError(f"{path}, {error}") from None
    start = text[:_HEAD_BYTES]
    if (start == ord("\r")).any() and not (start == ord("\n")).any():
        text = np.where(text == ord("\r"), np.uint8(ord("\n")), text)
        how.append("with lines that end in CR")
    notes = (f"{path}: {' and '.join(how)}, so every rank reads it completely into memory",) if how else ()
    return Content(text, notes)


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
