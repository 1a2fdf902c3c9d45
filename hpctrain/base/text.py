"""Decodes the text files of users, and those of the kernel.

Text is UTF-8 unless `data.encoding` names another encoding. A guess could misread Czech or Japanese without any error.
"""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from pathlib import Path

SAVE_AS_UTF_8 = "save the file as UTF-8"
SET_ENCODING = (
    'set data.encoding, or save the file as UTF-8. Excel writes "cp1252" for western languages ("cp1250" for central '
    'European, "cp1251" for Cyrillic, "cp932" for Japanese), and "utf-16" as Unicode Text. Encodings are not guessed: '
    "a run that began with a guessed encoding needs this setting to continue"
)
# The lone surrogates stand for bytes that could not be decoded. UTF-16 that is read as UTF-8 may show only by its NULs.
_NO_TEXT = re.compile("[\0\ud800-\udfff]")


class TextError(ValueError):
    """A file cannot be decoded. The message begins with the line, and the reader adds the name of the file."""


def not_text(line: int, codec: str, advice: str, *, has_nul: bool = False) -> TextError:
    """The error for a line that is not in this encoding."""
    sign = " (it has a NUL byte)" if has_nul else ""
    return TextError(f"line {line:,} is not {codec.removesuffix('-sig').upper()} text{sign}: {advice}")


def codec_for(head: bytes, encoding: str) -> str:
    """The codec for a file that begins with these bytes, if `data.encoding` has this value.

    A file with the byte order mark of UTF-8 is UTF-8, since the setting may be meant for the other files of the job.
    """
    return "utf-8-sig" if encoding in ("", "utf-8") or head.startswith(codecs.BOM_UTF8) else encoding


def decode(content: bytes, codec: str = "utf-8-sig", advice: str = SAVE_AS_UTF_8, *, allows_nul: bool = False) -> str:
    """The text of a whole file. Raises TextError, which ends with the advice."""
    try:
        text = content.decode(codec)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(codec, "replace").count("\n") + 1
        raise not_text(line, codec, advice) from None
    if found := _NO_TEXT.search(text.replace("\0", " ") if allows_nul else text):
        raise not_text(text.count("\n", 0, found.start()) + 1, codec, advice, has_nul=found[0] == "\0")
    return text


def read_text(path: Path) -> str:
    """A file of settings, with line feeds whatever its lines end in. Raises OSError and TextError."""
    return decode(path.read_bytes()).replace("\r\n", "\n").replace("\r", "\n")


def system_text(file: Path) -> str:
    """A file of /proc or /sys, decoded like the paths that it may list; empty if this system does not show it."""
    try:
        return file.read_text(errors="surrogateescape")
    except OSError:
        return ""


def decode_lines(file: io.BufferedReader, encoding: str, newline: str | None = None) -> Iterator[str]:
    """The lines of a data file of any size. `encoding` is the setting, `newline` that of `open`. Raises TextError."""
    codec = codec_for(file.peek(3), encoding)
    number = 0
    with io.TextIOWrapper(file, codec, "surrogateescape", newline) as text:
        try:
            for number, line in enumerate(text, 1):
                if "\0" in line or (not line.isascii() and _NO_TEXT.search(line)):
                    raise not_text(number, codec, SET_ENCODING, has_nul="\0" in line)
                yield line.removeprefix("\ufeff")  # where files were joined
        except UnicodeError:  # UTF-16 and UTF-32 cannot escape every byte; the decoder reads some lines ahead
            raise not_text(number + 1, codec, SET_ENCODING) from None
