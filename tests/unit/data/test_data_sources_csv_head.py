"""How a CSV file begins: names that are numbers, samples that look like names, and what nobody can tell."""

from __future__ import annotations

import numpy as np
import pytest

from hpctrain.data.sources.csv_head import find_delimiter, has_names

RANDOM = np.random.default_rng(0)
KINDS = ["cat", "dog", "cat", "dog", "cat", "cat", "dog"]
FRACTIONS = [[f"{value:.4f}" for value in row] for row in RANDOM.normal(size=(7, 4))]
PIXELS = [[str(value) for value in row] for row in RANDOM.integers(0, 17, (7, 8))]
LABELLED = [[*row[:2], kind] for row, kind in zip(FRACTIONS, KINDS, strict=True)]
PEOPLE = [[str(10**6 + value) for value in row] for row in RANDOM.integers(0, 9999, (7, 3))]


@pytest.mark.parametrize(
    ("first", "below", "expected"),
    [
        ("a b label", [["1", "2", "x"]], True),
        ("5.1 3.5 setosa", [["4.9", "3", "setosa"]], False),
        ("0 1 label", [["4.9", "3", "1"]], True),
        ("5.1 ? setosa", [["4.9", "3", "virginica"]], False),
        ("name kind", [["x", "y"]], True),
        ("p x s", [["e", "x", "s"]], False),
        ("1 2", [["3", "4"]], False),
        ("0 1 2", [["3", "4", "5"], ["6", "7", "8"]], False),
        ("0 1 label", LABELLED, True),
        ("0.3 1.2 cat", LABELLED, False),
        ("0 1 2 3", FRACTIONS, True),
        ("0 1 2 3 4 5 6 7", PIXELS, True),
        ("0 5 13 9 1 0 0 2", PIXELS, False),
        ("2019 2020 2021", PEOPLE, True),
        ("2019 2021 price", PEOPLE, True),
        ("400.5 401 402.5 amount", [[*row[:3], "7"] for row in FRACTIONS], True),
        ("- 3 1", [["-", "2", "0"], ["4", "3", "1"]], False),
        ("0 1", [["1", "3"], ["2", "5"]], None),
        ("5 3 unknown", [["4", "2", "1"], ["7", "4", "3"]], None),
        ("a b", [], True),
        ("1 0", [], False),
    ],
)
def test_the_first_record_holds_names(first: str, below: list[list[str]], expected: bool | None) -> None:
    assert has_names(first.split(), below) is expected


@pytest.mark.parametrize(
    ("text", "delimiter"),
    [
        ("a,b\n1,2", ","),
        ("a;b\n1,5;2,5", ";"),
        ("1,5;2,5;cat\n2,5;3,5;dog", ";"),
        ('"a; x; y",b\n1,2', ","),
        ("a\tb, c\n1\t2", "\t"),
        ("a,note\n1,x;y\n2,z;u", ","),
        ("a|b\n1|2", "|"),
    ],
)
def test_the_delimiter_is_found(text: str, delimiter: str) -> None:
    assert find_delimiter(text.split("\n")) == delimiter


def test_the_delimiter_follows_the_quoted_name_of_the_first_column() -> None:
    assert find_delimiter(['"x";"label"', *['0,126;"a"'] * 50]) == ";"


def test_a_decimal_comma_in_only_the_first_column_is_no_delimiter() -> None:
    lines = ["length;kind", *["1,5;oak"] * 50]
    assert find_delimiter(lines) == find_delimiter(lines[1:]) == ";"
    assert find_delimiter(lines, legacy_reading=True) == ","
    assert find_delimiter(["id,tags", *["1,oak;elm"] * 50]) == ","
