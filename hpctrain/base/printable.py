"""Printable text: names, paths and cells of users are shown, and never act on the terminal that shows them.

Control characters, controls of the writing direction and bytes that are not UTF-8 are written as Python writes them,
e.g. `\\x1b`. Letters of any language stay as they are. Everything that hpctrain prints goes through `say`.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Iterable
from typing import TextIO

# C0 and C1 controls; invisible characters, except the joiners that Persian and emoji need; surrogates; noncharacters
_CONTROLS = (
    r"\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb"
    r"\ud800-\udfff\ufffe\uffff"
)
_IN_TEXT = re.compile(f"[{_CONTROLS}]")
_IN_LINE = re.compile(rf"[\t\n{_CONTROLS}]")
_IN_WORD = re.compile(rf"(?:(?!\x00)[\t{_CONTROLS}])+")  # no shell can pass on a NUL
_RAW_BYTES = range(0xDC80, 0xDD00)  # how Python keeps the bytes of a path or an argument that are not UTF-8


def printable(text: str) -> str:
    """The text with escapes for its control characters, except newlines and tabs."""
    return _IN_TEXT.sub(lambda found: escaped(found[0]), text)


def one_line(text: str) -> str:
    """The text with escapes for all its control characters."""
    return _IN_LINE.sub(lambda found: escaped(found[0]), text)


def heading_and_rows(text: str) -> list[str]:
    """The lines of a text that ends with an indented table. Other newlines come from names, and begin no line."""
    return re.split(r"\n(?=  )", text)


def escaped(character: str) -> str:
    """The escape of one character that is not printable ASCII: `\\r`, `\\x1b`, `\\u202e`."""
    code = ord(character)
    return f"\\x{code & 0xFF:02x}" if code in _RAW_BYTES else character.encode("unicode_escape").decode()


def encodable(text: str, stream: TextIO) -> str:
    """The text with escapes for the characters that the encoding of `stream` lacks."""
    encoding = getattr(stream, "encoding", None) or "utf-8"
    return text.encode(encoding, "backslashreplace").decode(encoding)


def say(text: object, *, end: str = "\n", file: TextIO | None = None) -> None:
    """Like `print`, with printable text, in one write and flushed."""
    stream = file or sys.stdout
    if stream is not None:  # it was closed when the process started
        stream.write(encodable(printable(f"{text}{end}"), stream))
        stream.flush()


def shell_line(words: Iterable[str]) -> str:
    """Like `shlex.join`, but printable: any POSIX shell makes the same words of it, also after it was pasted."""
    return _IN_WORD.sub(_by_printf, shlex.join(words))


def _by_printf(found: re.Match[str]) -> str:
    """Leaves the single quotes in which shlex has put the characters. Not `$'...'`, which Debian's sh lacks."""
    octal = "".join(f"\\{byte:03o}" for byte in os.fsencode(found[0]))
    return f"'\"$(printf '{octal}')\"'"
