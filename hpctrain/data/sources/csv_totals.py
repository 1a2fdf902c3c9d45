"""Finds the rows of sums or means that a spreadsheet has below its table.

A word such as "Total" alone proves nothing, since it may be a name or a category. So the numbers must fit too.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress

import numpy as np

from hpctrain.data.rows import RowRange, chunks_of
from hpctrain.data.sources.catalog import note_progress
from hpctrain.data.sources.csv_index import CsvIndex
from hpctrain.data.sources.csv_numbers import NumberFormat

_SUM = re.compile(r"((grand |sub)?totals?|sum|summe|gesamt(summe)?|totale|totaal|somme|suma)\b", re.IGNORECASE)
_MEAN = re.compile(r"(average|avg|mean|mittelwert|durchschnitt|moyenne)\b", re.IGNORECASE)
_LAST_RECORDS = 20  # among which totals and empty rows are searched
_MOST_UNNAMED = 3  # rows such as means and deviations may follow the sums
_CELLS_AT_ONCE = 2**11
_FEWEST_ROWS = 10  # with fewer, a row may equal the sum of the others by chance
_ROUNDING = 1e-3  # relative; a spreadsheet sums the values before it rounds them
_FAR_ABOVE = 3  # a sum stays far above all rows even if some rows were deleted since


def find_totals(index: CsvIndex, first: int, width: int, numbers: NumberFormat) -> int | None:
    """The record at which the totals of a table begin; None if it has none. Its samples begin at record `first`."""
    last = np.arange(max(len(index) - _LAST_RECORDS, first + 1), len(index))
    filled = [pair for pair in zip(last.tolist(), index.cells(last), strict=True) if "".join(pair[1]).strip()]
    if not filled or len(filled[-1][1]) != width:
        return None

    def rows_before(record: int) -> Iterator[list[list[str]]]:
        for chunk in chunks_of(RowRange(first, record), _CELLS_AT_ONCE // width + 1):
            note_progress()
            yield [cells for cells in index.cells(chunk) if len(cells) == width]

    named = []
    for record, cells in reversed(filled):
        if len(cells) != width or not _words_in(cells):
            break
        named.append((record, cells))
    if named:
        record, cells = named[-1]
        return record if _are_named_totals(cells, rows_before(record), numbers) else None
    for record, cells in filled[-_MOST_UNNAMED:]:
        if len(cells) == width and _are_sums(cells, rows_before(record), numbers):
            return record
    return None


def _words_in(cells: Sequence[str]) -> dict[int, str]:
    """The cells such as "Total", by their columns."""
    return {place: cell for place, cell in enumerate(cells) if _SUM.match(cell.strip()) or _MEAN.match(cell.strip())}


def _are_named_totals(last: Sequence[str], chunks: Iterator[list[list[str]]], numbers: NumberFormat) -> bool:
    """Whether no other row has the word of this one, and some column has the sum or the mean that the word says."""
    words, (stated,) = _words_in(last), _values([last], len(last), numbers)
    sums, counts, largest = np.zeros((3, len(last)))
    for rows in chunks:
        words = {place: word for place, word in words.items() if all(cells[place] != word for cells in rows)}
        if not words:
            return False
        values = _values(rows, len(last), numbers)
        sums += np.nansum(values, axis=0)
        counts += np.isfinite(values).sum(axis=0)
        largest = np.fmax(largest, np.fmax.reduce(np.abs(values), axis=0, initial=0))
    if any(_SUM.match(word.strip()) for word in words.values()):
        is_far_above = (np.abs(stated) > _FAR_ABOVE * largest) & (largest > 0) & (counts >= _FEWEST_ROWS)
        return bool((_are_equal(stated, sums) & (counts > 1) | is_far_above).any())
    # A mean is often rounded to a few digits.
    means = sums / np.maximum(counts, 1)
    fits = np.any([_are_equal(stated, means.round(digits)) for digits in (0, 1, 2, 3, 15)], axis=0)
    return bool(2 * fits.sum() > np.isfinite(stated).sum())


def _are_sums(last: Sequence[str], chunks: Iterator[list[list[str]]], numbers: NumberFormat) -> bool:
    """Whether numbers of a row without a name are the sums of their columns.

    One is enough if its column is positive throughout. Otherwise it takes two, and half of the row, because a sparse
    column may fit by chance. Only columns without negative numbers count, so the search ends early in ordinary tables.
    """
    (stated,) = _values([last], len(last), numbers)
    needed = max(2, np.isfinite(stated).sum() / 2)
    may_be_sum, is_dense, (sums, counts, largest) = stated > 0, stated > 0, np.zeros((3, len(last)))
    for rows in chunks:
        values = _values(rows, len(last), numbers)
        sums += np.nansum(values, axis=0)
        counts += (values > 0).sum(axis=0)
        largest = np.fmax(largest, np.fmax.reduce(values, axis=0, initial=0))
        is_dense &= (values > 0).all(axis=0)
        may_be_sum &= ~(values < 0).any(axis=0) & (sums * (1 - _ROUNDING) <= stated)
        if may_be_sum.sum() < needed and not (may_be_sum & is_dense).any():
            return False
    fits = may_be_sum & _are_equal(stated, sums) & (counts >= _FEWEST_ROWS)
    return bool(fits.sum() >= needed or (fits & is_dense & (stated > _FAR_ABOVE * largest)).any())


def _are_equal(stated: np.ndarray, computed: np.ndarray) -> np.ndarray:
    return np.asarray(np.isclose(stated, computed, rtol=_ROUNDING, atol=0) & (stated != 0))


def _values(rows: Sequence[Sequence[str]], width: int, numbers: NumberFormat) -> np.ndarray:
    """(rows, width), with NaN for all cells but finite numbers."""
    values = np.full((len(rows), width), np.nan)
    for row, cells in enumerate(rows):
        for place, cell in enumerate(cells):
            with suppress(ValueError):
                values[row, place] = numbers.number(cell)
    return np.where(np.abs(values) < 1e300, values, np.nan)  # no sum overflows
