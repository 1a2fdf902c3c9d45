"""Tables as spreadsheets and instruments save them are read like the clean file, or refused with a setting."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydantic import ValidationError

from hpctrain.data.sources import csv_content
from hpctrain.errors import DataError
from hpctrain.job.settings import Data

Open = Callable[..., Any]
HEADER = "Länge,count,price\n"
ROWS = "5.25,1500,1250.5\n-0.125,7,980.25\n6.5,12,15300.75\n7.5,3,2100.0\n1.5,4,0.5\n"
INPUTS = [[5.25, 1500], [-0.125, 7], [6.5, 12], [7.5, 3], [1.5, 4]]
TARGETS = [[1250.5], [980.25], [15300.75], [2100], [0.5]]
CLEAN = HEADER + ROWS


def german(text: str) -> str:
    return text.replace(",", ";").replace(".", ",")


def grouped(text: str, mark: str) -> str:
    return re.sub(r"\b([0-9]{1,2})([0-9]{3})\b", rf"\1{mark}\2", text)


@pytest.fixture
def read(tmp_path: Path, open_ranks: Open, everything: Open) -> Open:
    def read(content: str | bytes, size: int = 1, **settings: Any) -> tuple[Any, ...]:
        (tmp_path / "a.csv").write_bytes(content.encode() if isinstance(content, str) else content)
        path = str(tmp_path / "a.csv")
        opened = open_ranks(size, source="csv", path=path, normalize="none", test_fraction=0.0, **settings)
        _, inputs, targets = everything(opened, "test" if "test_path" in settings else "train")
        return opened[0].preparation["features"].tolist(), inputs.tolist(), targets.tolist(), " ".join(opened[0].report)

    return read


DIALECTS = {
    "decimal commas": (german(CLEAN), "numbers have a decimal comma"),
    "tabs": (german(CLEAN).replace(";", "\t"), "decimal comma"),
    "quoted": ('"' + german(CLEAN).replace(";", '","').replace("\n", '"\n"')[:-1], "decimal comma"),
    "thousands points": (grouped(german(CLEAN), "."), "decimal comma"),
    "thousands spaces": (grouped(german(CLEAN), "\N{NO-BREAK SPACE}"), "decimal comma"),
    "thousands commas": (grouped(CLEAN.replace(",", ";"), ","), ""),
    "apostrophes": (grouped(CLEAN, "'"), ""),
    "minus sign": (CLEAN.replace("-", "\N{MINUS SIGN}"), ""),
    "title": ("Prices 2024\n\n" + CLEAN, "1 line above the table skipped (Prices 2024)"),
    "title with a comma": ("Prices, north\n" + CLEAN, "the names of the columns are in line 2"),
    "title with commas": ("Prices, north, south, east, west\n" + CLEAN, "are in line 2"),
    "padded title": ("Prices 2024,,\n,,\n" + CLEAN, "are in line 3"),
    "details": ("Device,K7\nRate,100\nDate,2024-01-05\n" + CLEAN, "3 lines above"),
    "padded details": ("Device,K7,\nRate,100,\n" + CLEAN, "2 lines above"),
    "long preamble": ("a remark\n" * 30 + CLEAN, "30 lines above"),
    "groups of columns": (",,Result\n" + CLEAN, "are in line 2"),
    "excel": (("Maße in €;;\n;;\n" + german(CLEAN)).replace("\n", "\r\n").encode("utf-8-sig"), "decimal comma"),
}


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("name", DIALECTS)
def test_the_same_table(read: Open, name: str, size: int) -> None:
    content, note = DIALECTS[name]
    *table, notes = read(content, size)
    assert table == [["Länge", "count"], INPUTS, TARGETS]
    assert note in notes


@pytest.mark.parametrize("text", [german(ROWS), "Prices\n" + ROWS, "Prices\n" + german(ROWS)])
def test_without_a_header(read: Open, text: str) -> None:
    assert read(text)[:3] == (["0", "1"], INPUTS, TARGETS)


def test_a_title_above_two_columns_and_above_row_names(read: Open) -> None:
    assert read("Prices\na,b\n1,0.5\n2,1.5\n")[:2] == (["a"], [[1], [2]])
    assert read("Prices\na,b\nr1,1,0.5\nr2,2,1.5\n")[:2] == (["a"], [[1], [2]])


def test_a_first_sample_with_missing_values_is_no_title(read: Open) -> None:
    assert len(read("cat,,\ndog,1,2\ncat,3,4\n", target="0", missing="impute")[1]) == 3


def test_lines_can_be_skipped(read: Open) -> None:
    above = '"Prices" of\nall,the,shops\n'
    assert read(above + CLEAN, skip_lines=2)[1] == INPUTS
    with pytest.raises(DataError, match=r'a.csv, line 6, column "count": "x" is not a number'):
        read(above + CLEAN.replace("12,", "x,"), skip_lines=2)
    with pytest.raises(DataError, match=r"a.csv is empty below line 99 \(data.skip_lines\)"):
        read(CLEAN, skip_lines=99)


def test_the_decimal_mark_decides_what_is_ambiguous(read: Open) -> None:
    assert read("a;b\n1,500;0\n2.250;1\n", decimal=",")[1] == [[1.5], [2250]]
    assert read("a;b\n1,500;0\n2.250;1\n", decimal=".")[1] == [[1500], [2.25]]
    assert '"2.250" is read with a decimal point' in read("a;b\n7;0\n2.250;1\n")[3]


def test_commas_in_words_and_far_below(read: Open) -> None:
    assert read("a;rooms;b\n1.5;1,2;0\n2;2,3;1\n", categories=["rooms"])[0] == ["a", "rooms=1,2", "rooms=2,3"]
    assert read("a;b\n" + "1;0\n" * 300 + "2,5;1\n", 3)[1][-1] == [2.5]


def test_test_data_have_the_format_of_the_training_data(read: Open, tmp_path: Path) -> None:
    (tmp_path / "test.csv").write_text("LÄNGE;Count;Price\n1,125;2.000;3\n", "utf-8")
    table = read(grouped(german(CLEAN), "."), test_path=str(tmp_path / "test.csv"))
    assert table[1:3] == ([[1.125, 2000]], [[3]])


def test_other_encodings(read: Open) -> None:
    russian = CLEAN.replace("Länge", "длина").encode("cp1251")
    with pytest.raises(DataError, match=r"line 1 is not UTF-8 text: set data.encoding"):
        read(russian)
    assert read(russian, encoding="Windows-1251")[0] == ["длина", "count"]
    with pytest.raises(DataError, match=r"line 3 is not UTF-8 text"):
        read("a,b\n1,café\n".encode() + b"2,caf\xe9\n")
    with pytest.raises(DataError, match=r"a.csv, line 2 is not UTF-8 text"):
        read(b"a,b\n1,caf\xe9\n", encoding="utf8")
    for name in ("klingon", "zlib"):
        with pytest.raises(ValidationError):
            Data(encoding=name)


def test_a_character_may_span_two_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(csv_content, "_BLOCK_BYTES", 5)
    text = "a€é😀".encode() * 5
    assert csv_content._first_invalid(np.frombuffer(text, np.uint8)) is None
    assert csv_content._first_invalid(np.frombuffer(text + b"\xe9", np.uint8)) == len(text)
