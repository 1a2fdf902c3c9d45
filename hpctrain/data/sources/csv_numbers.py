"""Numbers as spreadsheets write them in a CSV file: with a decimal comma, or with separators of thousands."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np

from hpctrain.data.sources.csv_cells import is_plain, number
from hpctrain.data.targets import is_formatted_number, is_number

_MINUS = "\N{MINUS SIGN}"
_GAPS = " '\N{NO-BREAK SPACE}\N{NARROW NO-BREAK SPACE}\N{THIN SPACE}\N{RIGHT SINGLE QUOTATION MARK}"
_OTHER = {".": ",", ",": "."}
_NAMES = {".": "point", ",": "comma"}


@dataclass(frozen=True)
class NumberFormat:
    """How a file writes numbers. Spaces and apostrophes may always separate thousands.

    Attributes:
        decimal: the decimal mark, a point or a comma.
        is_grouped: the other of the two marks separates thousands.
    """

    decimal: str = "."
    is_grouped: bool = False

    @classmethod
    def shown_by(cls, cells: Iterable[str]) -> NumberFormat | None:
        """The format of most of the cells that fit only one; None if there are none: `1,234` fits both."""
        votes, grouped = Counter[str](), set()
        for cell in cells:
            if len(marks := _marks(cell)) == 1:
                votes[marks[0]] += 1
                if _OTHER[marks[0]] in cell:
                    grouped.add(marks[0])
        decimal = max(_OTHER, key=votes.__getitem__)
        return cls(decimal, decimal in grouped) if votes else None

    def plain(self, cell: str) -> str:
        """A number as Python writes it; any other cell unchanged. Raises ValueError for the wrong decimal mark."""
        text = cell.strip().replace(_MINUS, "-")
        if _pattern(self.decimal, self.is_grouped).fullmatch(text):
            return text.translate(_translation(self.decimal))
        if self.decimal == "," and "." in text and is_number(text):
            raise ValueError(cell)
        return cell

    def number(self, cell: str) -> float:
        """The number in a cell, NaN for a missing one. Raises ValueError for a word."""
        if self.decimal == ".":
            try:
                return number(cell)
            except ValueError:
                pass
        return number(self.plain(cell))

    def at_once(self, cells: Sequence[str]) -> np.ndarray | None:
        """The numbers, float64, if no cell needs a closer look, as in most parts of most files; else None."""
        text = "".join(cells)
        if not is_plain(text) or _OTHER[self.decimal] in text:
            return None
        plain = cells if self.decimal == "." else (cell.replace(",", ".") for cell in cells)
        try:
            return np.fromiter(map(float, plain), np.float64, len(cells))
        except ValueError:
            return None

    def problem(self, cell: str) -> str:
        """Why a cell that resembles a number cannot be read, and what to do; empty for other cells."""
        marks = _marks(cell)
        if len(marks) == 2:
            mark = _NAMES[_OTHER[self.decimal]]
            return f'is ambiguous, as its {mark} may separate thousands: set data.decimal to "." or ","'
        if marks == [self.decimal]:
            return f'has separators of thousands, but the first lines have none: set data.decimal to "{self.decimal}"'
        if marks:
            return (
                f"has a decimal {_NAMES[marks[0]]}, but the file is read with a decimal {_NAMES[self.decimal]}: "
                f'correct it, or set data.decimal to "{marks[0]}"'
            )
        return "is not a number; write numbers without a unit" if is_formatted_number(cell) else ""


def as_plain(cell: str) -> str:
    """A number in any format as Python writes it, for deciding which cells are numbers; any other cell unchanged."""
    if is_number(cell) or not (marks := _marks(cell)):
        return cell
    return NumberFormat(marks[-1], is_grouped=True).plain(cell)


def is_ambiguous(cell: str) -> bool:
    """Whether a cell is two different numbers, depending on the decimal mark."""
    return len(_marks(cell)) == 2 and ("." in cell or "," in cell)


def _marks(cell: str) -> list[str]:
    """The decimal marks with which a cell is a number."""
    text = cell.strip().replace(_MINUS, "-")
    return [mark for mark in _OTHER if _pattern(mark, True).fullmatch(text)]


@cache
def _pattern(decimal: str, is_grouped: bool) -> re.Pattern[str]:
    separators = _GAPS + _OTHER[decimal] * is_grouped
    whole = rf"([0-9]+|[1-9][0-9]{{0,2}}([{separators}][0-9]{{3}})+)"
    return re.compile(rf"[+-]?({whole}([{decimal}][0-9]*)?|[{decimal}][0-9]+)([eE][+-]?[0-9]+)?")


@cache
def _translation(decimal: str) -> dict[int, int | None]:
    return str.maketrans(decimal, ".", _GAPS + _OTHER[decimal])
