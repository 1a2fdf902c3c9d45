"""The beginning of a CSV file: the delimiter, titles, and whether the first record contains column names."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Collection, Sequence

from hpctrain.data.sources.csv_cells import is_missing, is_word
from hpctrain.data.sources.csv_numbers import as_plain
from hpctrain.data.targets import is_number

_DELIMITERS = ",;\t|"
_ENOUGH = 5  # records below the first that are needed to know the usual values of a column
_MANY = 5  # from this number of columns on, consecutive numbers are not an accident
_MOST_DIGITS = 4300  # that int() reads
_WHOLE = re.compile(r"\d+")


def find_delimiter(lines: Sequence[str], *, legacy_reading: bool = False) -> str:
    """The delimiter in the first lines of a file: a comma, semicolon, tab or bar.

    It is the one that divides most lines into the same number of values, most of which are numbers (a decimal comma is
    allowed, so `1,5;2,5` is two numbers and not three values).
    """

    def score(delimiter: str) -> tuple[float, float, int]:
        if re.match(rf'"[^"]*"[^" {re.escape(delimiter)}]', lines[0] if lines else ""):
            return 0, 0, 0  # the delimiter must follow the quoted name of the first column
        records = [cells for cells in csv.reader(lines, delimiter=delimiter, skipinitialspace=True) if cells]
        widths = Counter(len(cells) for cells in records if len(cells) > 1)  # a title may have many lines
        if not widths:
            return 0, 0, 0
        ((width, frequency),) = widths.most_common(1)
        cells = [cell for record in records for cell in record]
        numbers = sum(is_number(as_plain(cell)) for cell in cells)
        return round(frequency / len(records), 1), numbers / len(cells), width

    scores = {delimiter: score(delimiter) for delimiter in _DELIMITERS}
    other = max(_DELIMITERS[1:], key=scores.__getitem__)
    if scores[other][0] >= scores[","][0] > 0 and not legacy_reading:
        # In `1,5;oak`, a comma would give as many numbers as the semicolon.
        with_comma = (cell for cells in csv.reader(lines, delimiter=other) for cell in cells if "," in cell)
        if all(is_number(as_plain(cell)) for cell in with_comma):
            return other
    return max(scores, key=scores.__getitem__)


def usual_width(records: Sequence[Sequence[str]]) -> int:
    """The number of cells in the records of the table, among which there may be titles and damaged records."""
    with_numbers = [cells for cells in records if len(cells) > 1 and any(map(is_number, cells))]
    counts = Counter(map(len, with_numbers or records))
    return max(counts, key=lambda width: (counts[width], width == len(records[0]), width))


def count_titles(records: Sequence[Sequence[str]], width: int) -> int:
    """The number of records above a table of this width: a title, notes, names of groups of columns.

    They have a word, and do not fill the columns. If they could be samples with missing values, only a record of names
    below them shows that they are not.
    """
    filled = [sum(bool(cell.strip()) for cell in cells) for cells in records]

    def may_be_title(place: int) -> bool:
        cells = records[place]
        is_sparse = len(cells) != width or not cells[-1].strip() or filled[place] <= width // 2
        return is_sparse and any(map(is_word, cells))

    last = next((place for place in range(len(records)) if not may_be_title(place)), len(records) - 1)
    fitting = [place for place in range(last + 1) if len(records[place]) in (width, width - 1)]
    first = max(fitting, key=filled.__getitem__, default=0)
    if not first:
        return 0
    above, below = records[:first], records[first + 1 :]
    if width > 2 and all(len(cells) == 1 for cells in above):
        return first
    # R writes the names of all columns but the first, so they have fewer cells than the sample below them.
    is_of_r = len(above[-1]) == width - 1 and all(map(is_word, above[-1]))
    has_numbers = any(is_number(cell) for cells in below for cell in cells)
    if is_of_r and (not has_numbers or any(map(is_number, records[first]))):
        return first - 1
    if (has_numbers or all(len(cells) != width for cells in above)) and has_names(records[first], below):
        return first
    return first - 1 if is_of_r else 0


def has_names(first: Sequence[str], below: Sequence[Sequence[str]]) -> bool | None:
    """Whether the first record of a file contains column names; None if it could also be a sample.

    A word above numbers is a name; a word that occurs again below it is a value. Numbers may be names too (`0,1,label`;
    years), if they count up without a gap and no record below does, or if they are far from the values below them.
    """
    columns = [[row[place] for row in below if place < len(row)] for place in range(len(first))]
    columns = [[cell for cell in column if not is_missing(cell)] for column in columns]
    words = [(cell, column) for cell, column in zip(first, columns, strict=True) if is_word(cell)]
    numbers = [(cell, column) for cell, column in zip(first, columns, strict=True) if is_number(cell)]
    is_whole = all(not cell.strip() or is_word(cell) or is_number(cell) for cell in first)
    is_numbered = _is_numbered(first) and not any(_is_numbered(row) for row in below)
    is_apart = bool(numbers) and all(_is_apart(cell, column) for cell, column in numbers)
    # A record that occurs again unchanged is a header that was copied when files were joined.
    again = any(
        is_word(cell) and cell == value
        for row in below
        if row != first
        for cell, value in zip(first, row, strict=False)
    )
    if again:
        return False
    num_above_numbers = sum(any(map(is_number, column)) for _, column in words)
    if num_above_numbers:
        is_whole = is_whole or num_above_numbers > 1  # then "Na" is a name too
        return True if is_whole and (not numbers or is_numbered or is_apart) else None
    if not is_whole:
        return False
    if not numbers:
        return True
    if words:
        are_classes = any(len(column) >= _ENOUGH and len(set(column)) < len(column) for _, column in words)
        return are_classes or None if is_numbered or is_apart else False
    if is_numbered and (is_apart or len(numbers) >= _MANY):
        return True
    return None if is_apart or (is_numbered and float(numbers[0][0]) == 0) else False


def is_second_header(second: Sequence[str], below: Sequence[Sequence[str]], categories: Collection[int]) -> bool:
    """Whether the record after the names contains names too, some of them above numbers: then the first one was a
    title. `categories`: the places of columns that may have both words and numbers.
    """
    is_words = all(is_word(cell) or not cell.strip() for cell in second)
    with_numbers = {place for row in below for place, value in enumerate(row) if is_number(value)} - {*categories}
    above_numbers = (cell for place, cell in enumerate(second) if place in with_numbers)
    return (
        is_words
        and any(map(is_word, above_numbers))
        and any(map(is_number, below[0]))
        and has_names(second, below) is True
    )


def _is_numbered(record: Sequence[str]) -> bool:
    """Whether the numbers in a record are consecutive integers; a single one must equal its place."""
    cells = [(place, cell.strip()) for place, cell in enumerate(record) if is_number(cell)]
    if not cells or not all(_WHOLE.fullmatch(cell) and len(cell) <= _MOST_DIGITS for _, cell in cells):
        return False
    numbers = [int(cell) for _, cell in cells]
    return numbers == [*range(numbers[0], numbers[0] + len(numbers))] and (
        len(numbers) > 1 or numbers[0] == cells[0][0]
    )


def _is_apart(cell: str, column: Sequence[str]) -> bool:
    """Whether a number differs from those below it: an integer above fractions, or farther away than their range."""
    if len(column) < _ENOUGH:
        return False
    values = [float(value) for value in column if is_number(value)]
    if not values or (_WHOLE.fullmatch(cell.strip()) and not any(_WHOLE.fullmatch(value.strip()) for value in column)):
        return True
    least, most = min(values), max(values)
    return not least - (most - least) <= float(cell) <= most + (most - least)
