"""The header and the rows of a CSV file of timings, which is read like the CSV files of training data."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hpctrain.base.text import SAVE_AS_UTF_8
from hpctrain.data.sources.csv_content import read_content
from hpctrain.data.sources.csv_table import find_table
from hpctrain.data.sources.files import reading
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError
from hpctrain.job.limits import RUNS
from hpctrain.study.runs.table_words import number_and_unit

Rows = dict[int, list[str]]
"""Cells, by the number of their line."""

_MOST_BYTES = 2**24
_MOST_RECORDS = 3 * RUNS  # some are comments, subheadings or repeated headers
_ONE_ROW_FOR_EACH_RUN = "give one row for each run, not for each step"
_MARKDOWN_RULE = re.compile(rb"(?m)^[-: ]*\|[-:| ]*-[-:| ]*\r?$")


@dataclass(frozen=True)
class TextTable:
    """A header, the rows below it, and the delimiter of their cells."""

    header: list[str]
    rows: Rows
    delimiter: str


def read_table(path: Path) -> TextTable:
    """The table without its title, its empty rows and its comments. Raises DataError."""
    options = SourceOptions(str(path))
    with reading(str(path)):
        if path.is_fifo():
            raise DataError(f"{path} is a pipe: write the table to a file")
        if path.stat().st_size > _MOST_BYTES:
            raise DataError(f"{path} has more than {_MOST_BYTES:,} bytes: {_ONE_ROW_FOR_EACH_RUN}")
        text = read_content(path, "", options.catalog, advice=SAVE_AS_UTF_8).text
    if _MARKDOWN_RULE.search(text.data):
        raise DataError(f"{path} is Markdown, which is not read: save the table as CSV")
    table = find_table(text, str(path), options)
    index, first, head = table.index, table.first, table.head
    # A comment with as many cells as the table passes for a header, as numpy.savetxt writes it.
    has_names_below = len(head) > 1 and all(cell and not number_and_unit(cell)[0] for cell in head[1])
    if has_names_below and len(head[1]) > 1 and index.text(np.array([first])).startswith(b"#"):
        first, head = first + 1, head[1:]
    header = [name.strip() for name in head[0]]
    if len(header) < 2:
        raise DataError(
            f'{path}, line {index.line(first):,} ("{header[0]:.60}") is no header of a CSV table: write one such '
            "as gpus,global_batch,step_seconds, with commas, semicolons or tabs between the cells of every row"
        )
    records = np.arange(first + 1, len(index))
    if len(records) > _MOST_RECORDS:
        raise DataError(f"{path} has {len(records):,} rows, but at most {RUNS:,} are read: {_ONE_ROW_FOR_EACH_RUN}")
    rows = {}
    for line, record in zip(index.lines(records), index.cells(records), strict=True):
        cells = [cell.strip() for cell in record]
        if not cells[0].startswith("#"):
            rows[line] = cells
    return TextTable(header, rows, index.delimiter)
