"""Interprets the cells of a CSV file: numbers, missing values, words."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from hpctrain.data.targets import is_number
from hpctrain.errors import InputError

MISSING = frozenset(
    {"", "?", "na", "n/a", "nan", "+nan", "-nan", "null", "none", "nil", "<na>", "#n/a", "#na", "1.#ind", "-1.#ind"}
)
"""Representations of a missing value, in upper or lower case."""
_BOOLEANS = {"true": 1.0, "false": 0.0}
_SPELLINGS = {"": math.nan, "NaN": math.nan, "nan": math.nan, "NA": math.nan, "True": 1.0, "False": 0.0}


def number(cell: str) -> float:
    """The number in a cell, NaN for a missing one; "true" and "false" are 1 and 0. Raises ValueError for a word."""
    known = _SPELLINGS.get(cell)  # frequent words, without the cost of an exception
    if known is not None:
        return known
    try:
        value = float(cell)
    except ValueError:
        if is_missing(cell):
            return math.nan
        return _BOOLEANS[cell.strip().casefold()] if is_boolean(cell) else float(cell)
    if not is_plain(cell):
        raise ValueError(cell)
    return value


def as_numbers(what: str, values: Any) -> np.ndarray:
    """An array of numbers, of any shape. Cells that a library stores as objects or words are read as in a file.

    Raises InputError, with `what` they are, for a word.
    """
    array = np.asarray(values)
    if array.dtype.kind in "buif":
        return array
    try:
        return np.array([number(str(cell)) for cell in array.ravel()], np.float64).reshape(array.shape)
    except ValueError as error:
        raise InputError(f"{what}: a number was expected: {error}") from None


def is_plain(text: str) -> bool:
    """Whether float() interprets a text correctly: it also accepts `1_0` as 10, and digits of other scripts."""
    return "_" not in text and text.isascii()


def is_missing(cell: str) -> bool:
    """Whether a cell stands for a missing value."""
    return cell.strip().casefold() in MISSING


def is_boolean(cell: str) -> bool:
    """Whether a cell is "true" or "false"."""
    return cell.strip().casefold() in _BOOLEANS


def is_word(cell: str) -> bool:
    """Whether a cell is none of the others."""
    return not (is_missing(cell) or is_number(cell) or is_boolean(cell))
