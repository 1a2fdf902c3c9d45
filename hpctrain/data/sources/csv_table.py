"""Finds the table in the text of a CSV file: its delimiter, its records, and where it begins below any title."""

from __future__ import annotations

import csv
import re
import sys
from dataclasses import dataclass

import numpy as np

from hpctrain.data.sources.csv_head import count_titles, find_delimiter, usual_width
from hpctrain.data.sources.csv_index import CsvIndex, without_lines
from hpctrain.data.sources.csv_numbers import as_plain
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError

HEAD_RECORDS = 200
"""So many records at the beginning of a file show its form."""
_HEAD_BYTES = 256 * 2**10
_EXCELS_DELIMITER = re.compile(r'"?sep=(.)"?\s*')


@dataclass(frozen=True)
class CsvTable:
    """The table in a file.

    Attributes:
        index: of all records of the file.
        first: the number of the table's first record, which is a header or a sample.
        head: the cells of the first records, from that one on.
        width: the usual number of cells in a record.
        titles: the records above the table that are not comments.
    """

    index: CsvIndex
    first: int
    head: list[list[str]]
    width: int
    titles: list[list[str]]


def find_table(text: np.ndarray, name: str, options: SourceOptions) -> CsvTable:
    """`text`: from `read_content`. `name`: of the file, for messages. Raises DataError."""
    csv.field_size_limit(sys.maxsize)  # long texts are allowed
    text = without_lines(text, options.skip_lines)
    lines = text[:_HEAD_BYTES].tobytes().decode(errors="replace").replace("\r", "").split("\n")
    excels = _EXCELS_DELIMITER.fullmatch(lines[0])
    if options.delimiter:
        delimiter = options.delimiter
    elif excels:
        delimiter = excels[1]
    else:
        delimiter = find_delimiter(lines[:HEAD_RECORDS], legacy_reading=options.legacy_reading)
    index = CsvIndex(text, delimiter, name, options.skip_lines, options.catalog)
    first = int(excels is not None)
    if len(index) <= first:
        below = f" below line {options.skip_lines:,} (data.skip_lines)" if options.skip_lines else ""
        raise DataError(f"{name} is empty{below}")

    head = index.cells(index.head(first, HEAD_RECORDS))
    comments = next((number for number, cells in enumerate(head) if not cells[0].startswith("#")), 0)
    if comments and len(head[comments - 1]) == len(head[comments]):  # numpy.savetxt writes names like this
        comments -= 1
        head[comments][0] = head[comments][0].lstrip("# ")
    head = head[comments:]
    plain = [[*map(as_plain, cells)] for cells in head]
    width = usual_width(plain)
    titles = count_titles(plain, width)
    return CsvTable(index, first + comments + titles, head[titles:], width, head[:titles])
