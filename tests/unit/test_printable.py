"""Text of users is shown as text, and commands with it can be pasted."""

from __future__ import annotations

import io
import os
import subprocess
import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.base.printable import one_line, printable, say, shell_line


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("\x1b[2Jred", r"\x1b[2Jred"),
        ("\x1b]0;title\x07", r"\x1b]0;title\x07"),
        ("\x9b31m", r"\x9b31m"),
        ("a\rb\x08\x00\x7f", r"a\rb\x08\x00\x7f"),
        ("\u202evsc.a\u2066", r"\u202evsc.a\u2066"),
        (os.fsdecode(b"gr\xf6\xdfe"), r"gr\xf6\xdfe"),
    ],
)
def test_controls_are_escaped(text: str, shown: str) -> None:
    assert printable(text) == one_line(text) == shown


@pytest.mark.parametrize("text", ["Größe [µm] (a_b)", "温度", "درجة", "a\u200cb", "1\u00a0000", r"C:\new", "$x$ <b>"])
def test_ordinary_names_stay(text: str) -> None:
    assert one_line(text) == text


def test_only_a_line_loses_its_newlines_and_tabs() -> None:
    assert (printable("a\n\tb"), one_line("a\n\tb")) == ("a\n\tb", r"a\n\tb")


@given(st.text(st.characters(categories=["Cc", "Cs", "Zl", "Zp", "Ll"])))
def test_a_line_has_no_controls_and_is_escaped_once(text: str) -> None:
    line = one_line(text)
    assert not {"Cc", "Cs", "Zl", "Zp"} & set(map(unicodedata.category, line))
    assert one_line(line) == line


@pytest.mark.parametrize(("encoding", "written"), [("ascii", rb"\xb5 \u6e29 \x1b"), ("latin-1", b"\xb5 \\u6e29 \\x1b")])
def test_what_the_terminal_lacks_is_escaped(encoding: str, written: bytes) -> None:
    terminal = io.BytesIO()
    stream = io.TextIOWrapper(terminal, encoding)
    say("µ 温 \x1b", file=stream)
    assert terminal.getvalue() == written + b"\n"


@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_a_shell_makes_the_same_words_of_a_printed_line(shell: str) -> None:
    words = ["a b", "it's", "$(id)`id`", "\x1b[2J", "'\r'", "a\tb\n", "\u202eä", os.fsdecode(b"\xff%s\\"), "", "a=b"]
    line = shell_line(["printf", r"%s\0", *words])
    assert printable(line) == line
    done = subprocess.run([shell, "-c", line], capture_output=True, check=True)
    assert done.stdout.split(b"\0")[:-1] == [os.fsencode(word) for word in words]
