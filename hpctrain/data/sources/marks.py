"""Which cells of a table stand for missing values (`data.missing_marks`), and the notes that name them.

A word such as "None" or "NA" cannot be content among numbers, so it is missing there. Among words it is a word.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Literal

import numpy as np

from hpctrain.base.formatting import count
from hpctrain.base.printable import one_line
from hpctrain.data.clean import possible_gaps
from hpctrain.data.sources.csv_cells import is_missing, is_word
from hpctrain.data.targets import is_formatted_number, is_number

MarksSetting = Literal["auto", "everywhere"] | list[str]
Replaced = Counter[tuple[Literal["missing", "unseen"], str, str]]
"""The numbers of cells that were not read as they are written, by reason, column and word."""

_MOST_WORDS = 1000  # a column of ids has a new word in every row
_SHOWN = 12


class Marks:
    """The marks of one table, whose files share this object.

    Attributes:
        listed: the marks that the user has named.
        replaced: counts every reading, so a caller that needs the numbers reads each row once.
    """

    def __init__(self, setting: MarksSetting = "auto") -> None:
        self.setting = setting
        self.listed = () if isinstance(setting, str) else tuple(mark.strip() for mark in setting)
        self.replaced = Replaced()
        self._numbers = {float(mark): mark for mark in self.listed if is_number(mark)}
        with np.errstate(over="ignore"):  # a column of float32 has a mark such as -999.9 rounded
            for value, mark in [*self._numbers.items()]:
                if not 2**24 < abs(value) < 2**63:  # 99999999 must not mark the integer 100000000
                    self._numbers.setdefault(float(np.float32(value)), mark)

    def is_mark(self, word: str) -> bool:
        """Whether a cell is missing in any column, also one of words."""
        if word.strip() in self.listed or (self.setting == "everywhere" and is_missing(word)):
            return True
        return bool(self._numbers) and is_number(word) and float(word) in self._numbers

    def count(self, column: str, cells: Iterable[str]) -> None:
        """Count cells that were taken for missing values, except empty ones."""
        self.replaced.update(("missing", column, cell.strip()) for cell in cells if cell.strip())

    def count_unseen(self, column: str, word: str, number: int) -> None:
        """Count cells with a category that the model does not know."""
        is_named = len(self.replaced) < _MOST_WORDS or ("unseen", column, word) in self.replaced
        self.replaced["unseen", column, word if is_named else "..."] += number

    def in_words(self, column: str, values: np.ndarray) -> np.ndarray:
        """(n,) labels or categories with NaN or an empty word for each mark, as `Source.read` has missing ones."""
        if self.setting == "auto":
            return values
        words = values.astype(np.str_, copy=False)
        is_marked = np.isin(words, [word for word in {*words.tolist()} if word and self.is_mark(word)])
        if not is_marked.any():
            return values
        self.count(column, words[is_marked].tolist())
        return np.where(is_marked, np.nan, values) if values.dtype.kind == "f" else np.where(is_marked, "", words)

    def in_numbers(self, columns: Sequence[str], values: np.ndarray) -> np.ndarray:
        """(n, columns) numbers with NaN for each mark that is a number."""
        for value, mark in self._numbers.items():
            is_marked = values == value
            counts = is_marked.sum(axis=0)
            for place in np.flatnonzero(counts).tolist():
                self.replaced["missing", columns[place], mark] += int(counts[place])
            values = np.where(is_marked, np.nan, values)
        return values


def are_gaps(words: Iterable[str]) -> bool:
    """Whether the usual marks are missing values in a column with these words: if all others are numbers."""
    others = [word for word in words if not is_missing(word)]
    return bool(others) and all(not is_word(word) or is_formatted_number(word) for word in others)


def usual_marks_at(words: np.ndarray) -> np.ndarray:
    """Which of (n,) words are empty, or look like "NA"."""
    return np.isin(words, [*filter(is_missing, possible_gaps(words))])


def notes_on_replaced(replaced: Replaced) -> list[str]:
    """A note for each word that was taken for a missing value, and for each column with unseen categories."""
    columns_of_mark = defaultdict[str, Counter[str]](Counter)
    words_of_column = defaultdict[str, Counter[str]](Counter)
    for (reason, column, word), number in sorted(replaced.items()):
        if reason == "missing":
            columns_of_mark[word][column] = number
        else:
            words_of_column[column][word] = number
    notes = [
        f'"{mark}" is taken for a missing value (data.missing_marks) in '
        f"{count(columns.total(), 'cell')} of {_listed(columns)}"
        for mark, columns in columns_of_mark.items()
    ]
    notes += [
        f'"{column}" has unseen categories in {count(words.total(), "cell")}, which count as none of the known '
        f"ones (data.unseen_categories): {_listed(words)}"
        for column, words in words_of_column.items()
    ]
    return [*map(one_line, notes)]


def _listed(counts: Counter[str]) -> str:
    entries = [f'"{name:.100}" ({number:,})' for name, number in counts.most_common(_SHOWN)]
    if len(counts) > _SHOWN:
        entries.append(f"and {len(counts) - _SHOWN:,} more")
    return ", ".join(entries)
