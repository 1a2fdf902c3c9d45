"""Decodes the text files of users, and those of the kernel.

The first bytes decide if they show UTF-8, UTF-16 or UTF-32; then the encoding that the user has set; then UTF-8. Data
that is not UTF-8 is read as Windows-1252, in which Excel saves western languages, if it looks so, and with a note.
Settings are never guessed at.
"""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Callable, Iterator
from pathlib import Path

_MARKS = {  # that of UTF-32 begins with that of UTF-16
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_IN_UTF_8 = re.compile(rb"[\xc2\xc3][\x80-\xbf]|\xe2[\x80-\xbf]{2}")  # in Windows-1252 nonsense, such as "Ã©"
_NOT_WESTERN = re.compile(rb"[\x81\x8d\x8f\x90\x9d]|[\x80-\xff]{4}")  # undefined bytes, or words of other scripts


class TextError(ValueError):
    """A file cannot be decoded. The message begins with the line, and the reader adds the name of the file."""


def marked_encoding(head: bytes) -> str:
    """The encoding that the first four bytes of a file show; else empty."""
    for mark, encoding in _MARKS.items():
        if head.startswith(mark):
            return encoding
    # Without a mark, ASCII in 16 bits shows by its zeros.
    if re.match(rb"([^\0]\0){2}", head):
        return "utf-16-le"
    if re.match(rb"(\0[^\0]){2}", head):
        return "utf-16-be"
    return ""


def decode(content: bytes, asked: str = "", errors: str = "strict") -> str:
    """The text of a whole file, without a guess. `errors` is that of `open`. Raises TextError."""
    encoding = marked_encoding(content) or asked or "utf-8"
    try:
        return content.decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(encoding, "replace").count("\n") + 1
        raise _undecodable(line, encoding, error.object[error.start]) from None


def read_text(path: Path, errors: str = "strict") -> str:
    """A file of settings, with line feeds whatever its lines end in. Raises OSError and TextError."""
    return decode(path.read_bytes(), errors=errors).replace("\r\n", "\n").replace("\r", "\n")


def system_text(file: Path) -> str:
    """A file of /proc or /sys, decoded like the paths that it may list; empty if this system does not show it."""
    try:
        return file.read_text(errors="surrogateescape")
    except OSError:
        return ""


def decode_lines(
    file: io.BufferedReader, asked: str, note: Callable[[str], None], newline: str | None = None
) -> Iterator[str]:
    """The lines of a data file of any size, in one pass. `newline` is that of `open`. Raises ValueError."""
    encoding = marked_encoding(file.peek(4)) or asked
    line_in_utf_8 = 0
    first_invalid = ""
    with io.TextIOWrapper(file, encoding or "utf-8", "surrogateescape", newline) as text:
        for number, line in enumerate(text, 1):
            if "\0" in line:
                raise TextError(f"line {number:,} is not UTF-8 text: save it as UTF-8, or check data.source")
            try:
                line.encode()
            except UnicodeEncodeError as error:
                content = line.encode(errors="surrogateescape")
                position = len(line[: error.start].encode())
                if encoding:
                    raise _undecodable(number, encoding, content[position]) from None
                remark = check_windows_1252(content, position, lambda _: number)  # noqa: B023 - called at once
                if not first_invalid:
                    first_invalid = _not_utf_8(number, content[position])
                    note(remark)
                line = content.decode("cp1252")
            else:
                if not line.isascii():
                    line_in_utf_8 = number
            if first_invalid and line_in_utf_8:
                raise _mixed(first_invalid, line_in_utf_8)
            yield line.removeprefix("\ufeff")  # also where files were joined


def check_windows_1252(content: bytes | memoryview, position: int, line_of: Callable[[int], int]) -> str:
    """Raise TextError unless `content`, whose byte at `position` is not UTF-8, looks like Windows-1252.

    Returns a note that shows how the word with that byte is read. `line_of` gives the line of a position.
    """
    line = line_of(position)
    invalid = _not_utf_8(line, content[position])
    if in_utf_8 := _IN_UTF_8.search(content):
        raise _mixed(invalid, line_of(in_utf_8.start()))
    if _NOT_WESTERN.search(content):
        raise TextError(
            f"{invalid}, and the file does not look like Windows-1252: "
            'set data.encoding, such as "cp1251", "shift_jis" or "gbk", or save it as UTF-8'
        )
    before = str(content[:position][-16:], "cp1252")
    after = str(content[position:][:16], "cp1252")
    word = re.split(r'[,;|"\s]', before)[-1] + re.split(r'[,;|"\t\r\n]', after)[0]
    return f'not UTF-8, so it is read as Windows-1252 ("{word}" in line {line:,}); if that is wrong, set data.encoding'


def _not_utf_8(line: int, byte: int) -> str:
    return f"line {line:,} is not in UTF-8 (byte {byte:#x})"


def _mixed(invalid: str, line: int) -> TextError:
    return TextError(f"{invalid}, but line {line:,} seems to be: save the whole file as UTF-8, or set data.encoding")


def _undecodable(line: int, encoding: str, byte: int) -> TextError:
    name = encoding.removesuffix("-sig").upper()
    return TextError(f"line {line:,} cannot be decoded as {name} (byte {byte:#x}): save the file as UTF-8")
