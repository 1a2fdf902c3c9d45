"""Finds the tables in a text file: those of Markdown, or one with separators or aligned columns."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import groupby, islice, pairwise, zip_longest
from math import inf
from pathlib import Path

from hpctrain.base.text import read_text
from hpctrain.errors import DataError
from hpctrain.job.limits import RUNS

Rows = dict[int, list[str]]
"""Cells, by the number of their row in a spreadsheet or an editor."""

_MOST_BYTES = 2**24
_MOST_LINES = 3 * RUNS  # a table may stand among other text
_MOST_ROWS_ABOVE_HEADER = 1000
_RULE = re.compile(r"(?=.*[-=─])[-=─:+|\s]+")
_MARKUP = re.compile(r"<sup>.{0,40}?</sup>|\[(\^\w+|\d+)\](?!\()|</?(b|i|em|strong)>|[*`\\]|\b_{1,2}|_{1,2}\b")
_LINK = re.compile(r"\[([^][]*)\]\([^()]*\)")
_SIZE_IN_HEADER = re.compile(r"(?i)\b(\d[\d,]{0,8})x?[ -]?(?:[a-z]\w* )?(gpu|node)s?\b(?:.*GBS ?= ?(\d+))?")


@dataclass(frozen=True)
class TextTable:
    """A header, the number of its line, and the rows below it. Aligned columns have no separator."""

    line: int
    header: list[str]
    rows: Rows
    separator: str


def read_tables(path: Path, is_known: Callable[[str], bool]) -> list[TextTable]:
    """The tables of a file. Outside of Markdown, the header is the row with most known names. Raises DataError."""
    try:
        if path.stat().st_size > _MOST_BYTES:
            raise DataError(f"{path} has more than {_MOST_BYTES:,} bytes: give one row for each run, not for each step")
        if path.is_file() and path.read_bytes().startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
            raise DataError(f"{path} is a spreadsheet or an archive: save the table as CSV")
        text = read_text(path).rstrip(",;\t\n")  # a spreadsheet may save a million empty rows
        lines = sum(1 for _ in re.finditer(r"(?m)^[^#\w\n]*\w", text))  # neither empty nor a comment
        if lines > _MOST_LINES:
            raise DataError(
                f"{path} has {lines:,} lines of text, but a table has at most {RUNS:,} rows: give one row for each "
                "run, not for each step"
            )
        tables = [*map(_upright, _markdown_tables(text))]
        if any(is_known(name) for table in tables for name in table.header):
            return tables
        plain = _plain_table(text, is_known)
        return [table for table in plain if any(map(is_known, table.header))] or tables or plain
    except OSError as error:
        raise DataError(f"{path} cannot be read: {error.strerror}") from None
    except (ValueError, csv.Error) as error:
        raise DataError(f"{path} is no table of text: {error}") from None


def _markdown_tables(text: str) -> Iterator[TextTable]:
    for has_bars, block in groupby(enumerate(text.split("\n"), 1), lambda line: "|" in line[1] or "-+-" in line[1]):
        if not has_bars:
            continue
        lines = dict(block)
        rows = {number: _markdown_cells(line) for number, line in lines.items() if not _RULE.fullmatch(line)}
        start = min(rows, default=0)
        if 1 < len(rows) < len(lines) and "|" in lines[start]:
            yield TextTable(start, rows.pop(start), rows, "|")


def _markdown_cells(line: str) -> list[str]:
    line = _LINK.sub(r"\1", re.sub(r"<br ?/?>|&nbsp;", " ", line))
    line = re.sub(r"(?<=\d)\\?\*(?=\d)", "x", line)  # 4*8 must not become 48
    cells = re.split(r"(?<!\\)\|", line.strip().removeprefix("|").removesuffix("|"))
    return [_MARKUP.sub("", cell).strip() for cell in cells]


def _plain_table(text: str, is_known: Callable[[str], bool]) -> list[TextTable]:
    best, best_score = [], (0, 0)
    for separator, lines in _splits(text):
        rows = {number: [cell.strip() for cell in cells] for number, cells in enumerate(lines, 1)}
        rows = {number: cells for number, cells in rows.items() if any(cells) and not _RULE.fullmatch("".join(cells))}
        for start, following in islice(pairwise(rows), _MOST_ROWS_ABOVE_HEADER):
            header = rows[start]
            if len(header) < 2 or (not separator and len(header) != len(rows[following])):
                continue
            score = (sum(map(is_known, header)), not header[0].startswith("#"))  # "# GPUs" need not be a comment
            if score > best_score:
                end = next((n for n, cells in rows.items() if n > start and cells[0] == "```"), inf)
                below = {n: cells for n, cells in rows.items() if start < n < end and not cells[0].startswith("#")}
                best, best_score = [TextTable(start, header, below, separator)], score
    return best


def _splits(text: str) -> Iterator[tuple[str, Iterator[list[str]]]]:
    for separator in ",;\t|":
        yield separator, csv.reader(io.StringIO(text, newline=""), delimiter=separator, skipinitialspace=True)
    for gap in (r"\s{2,}", r"\s+"):
        yield "", (re.split(gap, line.strip()) for line in text.split("\n"))


def _upright(table: TextTable) -> TextTable:
    """Transposes a table that has a column for each size, such as "64 GPUs (GBS=128)"."""
    sizes = [size for name in table.header[1:] if (size := _SIZE_IN_HEADER.search(name))]
    if len(sizes) < max(2, len(table.header) - 1) or len({size[2].lower() for size in sizes}) > 1:
        return table
    lines = [[f"{sizes[0][2]}s", *(size[1] for size in sizes)], *table.rows.values()]
    if all(size[3] for size in sizes):
        lines.append(["GBS", *(size[3] for size in sizes)])
    header, *rows = map(list, zip_longest(*lines, fillvalue=""))
    return TextTable(table.line, header, dict(enumerate(rows, 2)), table.separator)
