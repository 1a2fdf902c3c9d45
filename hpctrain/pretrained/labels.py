"""What the labels of records mean. The token cache holds each as a word, also a number or a list."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from hpctrain.data.sources.csv_cells import is_missing
from hpctrain.errors import DataError
from hpctrain.pretrained.records import CorpusRecord

# The values of `problem_type` in a config of transformers.
ONE_CLASS = "single_label_classification"
MULTI_LABEL = "multi_label_classification"
REGRESSION = "regression"
PROBLEM_OF_LOSS = {"cross_entropy": ONE_CLASS, "binary_cross_entropy": MULTI_LABEL, "mse": REGRESSION}

WHOLE_NUMBER = re.compile(r"-?\d{1,18}")
_NUMBER = re.compile(r"[-+]?(\d+[.,]?\d*|\.\d+)([eE][-+]?\d+)?")
_FRACTION = re.compile(r"[.,]|[eE]-")
_LARGEST_VALUE = 1e18  # its square fits into float32
_PLAUSIBLE_CLASSES = ("none", "na", "nil", "?")


def label_word(record: CorpusRecord, label: Any, field: str) -> str:
    """Return a word or a number as a word. Raises DataError for anything else."""
    if isinstance(label, float) and label.is_integer():
        label = int(label)
    if not isinstance(label, int | float | str) or not str(label).strip():
        raise DataError(f'{record.place}: "{field}" has {label!r:.60}, but a label is a word or a number')
    return _without_zeros(record.text(str(label), field))


def _without_zeros(word: str) -> str:
    return re.sub(r"^(-?\d+)\.0+$", r"\1", word.strip())  # CSV has 1.0 as a text


def list_in(text: str) -> list[Any] | None:
    """Return the list that a text spells as JSON or pandas would, or else None."""
    if text.startswith("["):
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            entries = ast.literal_eval(text)
            if len(entries) == 1:  # NumPy prints ['a' 'b'], which Python reads as ['ab']
                entries = ast.literal_eval(re.sub(r"(?<=[^\[]['\"])\s+(?=['\"])", ",", text))
            return [*entries]
    return None


def _entries(word: str) -> list[str]:
    entries = list_in(word)
    return [word] if entries is None else [_without_zeros(str(entry)) for entry in entries]


def infer_problem(words: Sequence[str]) -> str:
    """Real numbers are values, also beside a few words, which are then refused. Other lists are several labels."""
    entries = {entry for word in words for entry in _entries(word)}
    numbers = [*filter(_NUMBER.fullmatch, entries)]
    if 2 * len(numbers) > len(entries) and any(map(_FRACTION.search, numbers)):
        return REGRESSION
    return ONE_CLASS if all(list_in(word) is None for word in words) else MULTI_LABEL


def values_in(word: str, path: str) -> list[float]:
    """Return the targets of a regression. Raises DataError."""
    with suppress(ValueError):
        values = [*map(float, _entries(word))]
        if values and all(abs(value) < _LARGEST_VALUE for value in values):
            return values
    raise DataError(
        f'{path} has the label "{word:.60}", but a regression needs numbers such as 3.7, below {_LARGEST_VALUE:g}: '
        "correct these records, or train with training.loss=cross_entropy if the labels are classes"
    )


def label_sets(words: Sequence[str], path: str, num_known: int) -> tuple[dict[str, list[str]], list[str]]:
    """Return the labels that each word lists, and all labels. Raises DataError.

    Equally long lists of 0 and 1 have an entry for each label. `num_known` is the number of labels, or 0 if unknown.
    """
    for word in words:
        if list_in(word) is None:
            raise DataError(f'{path} has the label "{word:.60}", but multi-label data need lists, such as ["a", "b"]')
    sets = {word: _entries(word) for word in words}
    labels = {label for entries in sets.values() for label in entries}
    width = num_known or max(map(len, sets.values()))
    if width > 1 and labels <= {"0", "1", "False", "True"} and {*map(len, sets.values())} == {width}:
        for word, flags in sets.items():
            sets[word] = [str(number) for number, flag in enumerate(flags) if flag in ("1", "True")]
        return sets, [*map(str, range(width))]
    for word, entries in sets.items():
        if len({*entries}) < len(entries):
            raise DataError(f"{path} has the labels {word:.60}: name each once, or give all records equally many flags")
    return sets, sorted(labels)


def doubts_about(classes: Sequence[str]) -> Iterator[tuple[str, bool]]:
    """Yield a description of each class that looks like a mistake, and whether it may well be meant."""
    spellings: dict[str, str] = {}
    for name in classes:
        if is_missing(name):
            yield f'the class "{name}", which looks like a missing value', name.casefold() in _PLAUSIBLE_CLASSES
        first = spellings.setdefault(name.casefold(), name)
        if first != name:
            yield f'the classes "{first}" and "{name}", which differ only in case', len(name) == 1
