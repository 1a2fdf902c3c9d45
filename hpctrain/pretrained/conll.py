"""Reads CoNLL files: a line for each word with its tags in further columns, and an empty line after each sentence."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import groupby

from hpctrain.errors import DataError

Row = tuple[int, list[str]]  # the number of a line, and its columns

_CONLLU_COLUMNS = 10
_NO_WORD = re.compile(r"\d+[-.]\d+")  # the number of a contraction or an empty node in CoNLL-U


def sentences(file: object, numbered: Iterable[tuple[int, str]]) -> Iterator[tuple[int, dict[str, list[str]]]]:
    """Yield the first line and the fields of each: "words", "tags", and "column_N" for the others. Raises DataError."""
    names: list[str] = []
    for rows in _paragraphs(numbered):
        names = names or _column_names(rows)
        for number, columns in rows:
            if len(columns) != len(names):
                raise DataError(
                    f"{file}, line {number} has {len(columns)} columns, but the first word has {len(names)}: a CoNLL "
                    "file needs a word and its tags in each line, and an empty line after each sentence"
                )
        words = [columns for _, columns in rows if names[0] == "words" or not _NO_WORD.fullmatch(columns[0])]
        yield rows[0][0], {name: [columns[place] for columns in words] for place, name in enumerate(names)}


def looks_like_conll(numbered: Iterable[tuple[int, str]], *, is_only_choice: bool) -> bool:
    """Judge the first lines of a file. Unless nothing else could be meant, it must have several sentences."""
    paragraphs = [*_paragraphs(numbered)]
    rows = [columns for paragraph in paragraphs for _, columns in paragraph]
    if not rows or re.match(r'\[?\{("|$)|\[$', "".join(rows[0])):  # JSON
        return False
    widths = {*map(len, rows)}
    if is_only_choice:
        return len(rows[0]) > 1 and (len(widths) == 1 or len(paragraphs) > 1)
    return len(widths) == 1 and 1 < len(paragraphs) < len(rows)


def _paragraphs(numbered: Iterable[tuple[int, str]]) -> Iterator[list[Row]]:
    for is_filled, group in groupby(numbered, lambda line: bool(line[1].strip())):
        lines = [(number, line) for number, line in group if is_filled and not line.startswith("-DOCSTART-")]
        while lines and _is_comment(lines[0][1], lines[-1][1]):
            del lines[0]
        if lines:
            yield [(number, _columns(line)) for number, line in lines]


def _is_comment(line: str, last_line: str) -> bool:
    """A sentence may also begin with the word "#"."""
    return line.startswith("#") and (" = " in line or len(_columns(line)) != len(_columns(last_line)))


def _columns(line: str) -> list[str]:
    return re.split(r"\t+" if "\t" in line.strip() else " +", line.strip(" \t\n"))


def _column_names(rows: list[Row]) -> list[str]:
    """The words come first and the tags last, unless the first column numbers the words."""
    width = len(rows[0][1])
    names = [f"column_{number}" for number in range(1, width + 1)]
    first_column = [columns[0] for _, columns in rows if not _NO_WORD.fullmatch(columns[0])]
    is_numbered = first_column == [*map(str, range(1, len(first_column) + 1))]
    if is_numbered and (width == _CONLLU_COLUMNS or (width > 2 and len(first_column) > 1)):
        names[1] = "words"
        names[3 if width == _CONLLU_COLUMNS else 2] = "tags"
    else:
        names[-1] = "tags"
        names[0] = "words"
    return names
