"""A file that grows under its reader."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.run_dir.tail import BLOCK_BYTES, Tail


@pytest.fixture
def pieces(tmp_path: Path) -> Callable[..., str]:
    tail = Tail(tmp_path / "log")

    def grow(text: bytes, all_of_it: bool = False) -> str:
        with (tmp_path / "log").open("ab") as file:
            file.write(text)
        return tail.read(all_of_it)

    return grow


def test_a_tail_gives_whole_lines_once(pieces: Callable[..., str]) -> None:
    assert pieces(b"") == ""
    assert pieces(b"a\nb") == "a\n"
    assert pieces(b"") == ""
    assert pieces(b"c\n\xc3") == "bc\n"  # half a letter
    assert pieces(b"\xa4\n") == "ä\n"
    assert pieces(b"end") == ""
    assert pieces(b"", all_of_it=True) == "end\n"


def test_no_file_is_no_text(tmp_path: Path) -> None:
    assert Tail(tmp_path / "none").read() == ""


def test_missing_then_growing_then_replaced(tmp_path: Path) -> None:
    path = tmp_path / "f"
    tail = Tail(path)
    assert tail.read() == ""
    path.write_text("one\ntw")
    assert [(block, tail.begins) for block in tail.blocks()] == [(b"", True), (b"one\n", False)]
    with path.open("a") as file:
        file.write("o\nthree\n")
    assert [(block, tail.begins) for block in tail.blocks()] == [(b"two\nthree\n", False)]
    (tmp_path / "g").write_text("one\ntwo\nthree\nand more\n")
    os.replace(tmp_path / "g", path)
    assert tail.read() == "one\ntwo\nthree\nand more\n"
    path.unlink()
    assert tail.read() == ""


@pytest.mark.parametrize("text", ["a\n", "new and longer than before\n"])
def test_a_file_that_was_overwritten_is_read_anew(tmp_path: Path, text: str) -> None:
    path = tmp_path / "f"
    path.write_text("one\ntwo\n")
    tail = Tail(path)
    tail.read()
    path.write_text(text)
    assert tail.read() == text


def test_a_line_without_end_comes_in_blocks(tmp_path: Path) -> None:
    """A node that crashes may leave megabytes of zeros."""
    (tmp_path / "f").write_bytes(bytes(3 * BLOCK_BYTES) + b"\nlast\n")
    blocks = list(Tail(tmp_path / "f").blocks())
    assert max(map(len, blocks)) == BLOCK_BYTES + 1
    assert blocks[-1] == b"\nlast\n"


@given(st.lists(st.binary(max_size=12).map(lambda data: data.replace(b"a", b"\n")), max_size=8))
def test_however_it_grows_the_lines_are_those_of_the_file(pieces: list[bytes]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "f"
        path.touch()
        tail = Tail(path)
        read: list[str] = []
        for piece in pieces:
            with path.open("ab") as file:
                file.write(piece)
            read += tail.read().split("\n")[:-1]
        whole = b"".join(pieces)
        expected = [line.decode(errors="replace") for line in whole.split(b"\n")[:-1]]
        assert read == expected
