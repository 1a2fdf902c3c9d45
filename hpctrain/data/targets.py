"""Converts the targets of a file to class numbers or real numbers; all ranks decide together which.

Integers and words are the labels of classes; real numbers are the values of a regression.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from decimal import Decimal, InvalidOperation
from math import isfinite
from unicodedata import normalize

import numpy as np

from hpctrain.data.statistics import Moments
from hpctrain.errors import DataError

_WHOLE_NUMBER = re.compile(r"[+-]?[0-9]+")
_UNPADDED_NUMBER = re.compile(r"[+-]?(0|[1-9][0-9]*)")
_FIRST_LOOK = 2**14
_MOST_DIGITS = 18  # of an integer that a program may have written with a decimal point
_NUMBER = re.compile(
    r"\s*[+-]?(([0-9]++\.?[0-9]*+|\.[0-9]+)(e[+-]?[0-9]+)?|inf(inity)?|nan)\s*", re.ASCII | re.IGNORECASE
)


@dataclass(frozen=True)
class TargetSurvey:
    """The kinds and labels found among some targets.

    Surveys can be merged; the survey of no targets is the neutral element.

    Attributes:
        has_reals: there are real numbers.
        labels: the other targets, sorted and distinct: int64, or words (including integers if a file has only text). If
            there are real numbers, only words that are not numbers.
    """

    has_reals: bool = False
    labels: np.ndarray = field(default_factory=lambda: np.empty(0, dtype=np.int64))

    @classmethod
    def of(cls, targets: np.ndarray, of_classes: bool = False) -> TargetSurvey:
        """Survey (n,) integers or words, or (n,) or (n, outputs) real numbers; empty words are ignored.

        `of_classes`: they are labels, so "2e1" is a word; "0.5" is not a label.
        """
        if targets.dtype.kind == "f":
            return cls(has_reals=True)
        if targets.dtype.kind != "U":
            distinct = _distinct(targets)
            fits = distinct.dtype != np.uint64 or not len(distinct) or distinct[-1] < 2**63
            return cls(False, distinct.astype(np.int64 if fits else np.str_))
        texts = {*targets.ravel().tolist()} - {""}
        if any(_is_real(text) and ("." in text or not of_classes) for text in texts):
            return cls(True, np.array(sorted(text for text in texts if not is_number(text)), np.str_))
        return cls(False, np.array(sorted(texts), targets.dtype))

    @property
    def are_words(self) -> bool:
        """Whether some label is not a number, and none is a real number: then all of them are words, also "inf"."""
        return not self.has_reals and bool(_words(self.labels))

    @property
    def misfit(self) -> str:
        """A word because of which `targets` refuses; empty if there is none."""
        words = _words(self.labels)
        return words[0] if words and (self.has_reals or all(map(is_formatted_number, words))) else ""

    def merge(self, other: TargetSurvey) -> TargetSurvey:
        """The survey of the targets of both."""
        parts = [survey.labels for survey in (self, other) if len(survey.labels)]
        if len({part.dtype.kind for part in parts}) > 1:
            parts = [part.astype(np.str_) for part in parts]
        labels = np.unique(np.concatenate(parts)) if parts else self.labels
        merged = TargetSurvey(False, labels)
        return merged.as_values() if self.has_reals or other.has_reals else merged

    def as_values(self) -> TargetSurvey:
        """The survey of the same targets if integers are values too."""
        return TargetSurvey(True, np.array(_words(self.labels), dtype=np.str_))

    def targets(self, outputs: int, dtype: np.dtype, where: str) -> Targets:
        """The encoding of these targets; for a regression with `outputs` real numbers for each sample, of `dtype`.

        Raises DataError, with `where`, if there are both words and real numbers.
        """
        words = _words(self.labels)
        if words and all(map(is_formatted_number, words)):
            raise DataError(
                f'{where}: targets such as "{words[0]}" look like formatted numbers of a spreadsheet: write them '
                "without units and separators of thousands; in a CSV file data.decimal says what a comma means"
            )
        if self.has_reals and words:
            raise DataError(
                f'{where}: a regression needs numeric targets, but there are words such as "{words[0]}"; class '
                "labels are integers or words"
            )
        if self.has_reals:
            return Targets(None, outputs, dtype)
        # These are words: postal codes that begin with 0, document numbers that are too long for an integer, and image
        # folders with names such as 1.5.
        are_words = words or not all(
            _UNPADDED_NUMBER.fullmatch(str(label)) and -(2**63) <= int(label) < 2**63 for label in self.labels.tolist()
        )
        classes = self.labels if are_words else np.unique(self.labels.astype(np.int64))
        if duplicates := other_forms(words):
            classes = classes[~np.isin(classes, [*duplicates])]
        return Targets(classes, len(classes), np.dtype(np.int64))


@dataclass(frozen=True)
class Targets:
    """Encodes raw targets.

    Attributes:
        classes: the sorted labels, int64 or words; class k is the k-th of them. None for a regression.
        outputs: number of model outputs for each sample: one for each class or target value.
        dtype: of encoded targets: int64 for classes, the training dtype for a regression.
        units: for a regression, mean and standard deviation of its values, (outputs,) or (1,) each; the model learns
            (value - mean) / deviation. None: values are unchanged. The mean is NaN at masked points, so these are
            NaN in encoded targets and in predictions.
    """

    classes: np.ndarray | None
    outputs: int
    dtype: np.dtype
    units: tuple[np.ndarray, np.ndarray] | None = None

    @property
    def mask(self) -> np.ndarray | None:
        """(outputs,), the points that stay out of the loss; None if there are none."""
        return mask if self.units is not None and (mask := np.isnan(self.units[0])).any() else None

    def masked(self, mask: np.ndarray) -> Targets:
        """The encoding of the same regression with this `mask`."""
        mean, deviation = self.units or (0.0, np.array(1.0))
        return replace(self, units=(np.where(mask, np.nan, mean), deviation))

    def encode(self, raw: np.ndarray) -> np.ndarray:
        """Class numbers, in the shape of `raw`, or (n, outputs) values. Every label must be one of the classes."""
        if self.classes is None and self.units is not None:
            mean, deviation = self.units
            values: np.ndarray = (raw.astype(np.float64).reshape(len(raw), self.outputs) - mean) / deviation
            return values.astype(self.dtype)
        if self.classes is None:
            return raw.astype(self.dtype).reshape(len(raw), self.outputs)
        if raw.dtype.kind == "U" and self.classes.dtype.kind != "U":  # parsing each word would take much longer
            distinct = np.unique(raw)
            return np.asarray(self.encode(distinct.astype(self.classes.dtype))[distinct.searchsorted(raw)])
        labels = raw.astype(np.str_ if self.classes.dtype.kind == "U" else self.classes.dtype, copy=False)
        numbers = np.searchsorted(self.classes, labels).astype(np.int64, copy=False)
        if labels.dtype.kind == "U":  # see `other_forms`
            for label in np.unique(labels[self.classes.take(numbers, mode="clip") != labels]):
                numbers[labels == label] = self.classes.searchsorted(normalize("NFC", label))
        return numbers

    def decode(self, outputs: np.ndarray) -> np.ndarray:
        """The predictions for a model's outputs: the label of the largest score on the last axis, or (n, outputs)
        values.
        """
        if self.classes is not None:
            return np.asarray(self.classes[outputs.argmax(axis=-1)])
        values = outputs.reshape(len(outputs), self.outputs).astype(np.float64)
        if self.units is not None:
            mean, deviation = self.units
            values = values * deviation + mean
        return values

    def normalized(self, moments: Moments) -> Targets:
        """The encoding of the same regression with normalised values."""
        return replace(self, units=(moments.mean, moments.deviation))


def as_labels(targets: np.ndarray) -> np.ndarray:
    """(n,) real numbers that are all integers as labels of classes, as words if some are missing; others unchanged.

    Words are converted individually: "2.0" becomes "2".
    """
    if targets.dtype.kind == "U":
        distinct, places = np.unique(targets, return_inverse=True)
        return np.array([as_label(text) for text in distinct.tolist()], np.str_)[places] if len(targets) else targets
    if targets.dtype.kind != "f" or targets.ndim > 1:
        return targets
    is_missing = np.isnan(targets)
    values = targets[~is_missing]
    if not (np.abs(values) < 2**63).all() or (values % 1).any():
        return targets
    if not is_missing.any():
        return targets.astype(np.int64)
    labels = np.zeros(len(targets), np.int64)
    labels[~is_missing] = values
    return np.where(is_missing, "", labels.astype(np.str_))


def is_number(text: str) -> bool:
    """Whether a text is a real number; surrounding spaces are ignored. (float() also accepts `1_0`.)"""
    return _NUMBER.fullmatch(text) is not None


def is_formatted_number(text: str) -> bool:
    """Whether a text is a number formatted by a spreadsheet: `1,234`, which is ambiguous, `$5`, `12%`."""
    return not is_number(text) and is_number(re.sub(r"(?<=[0-9])[,'\s](?=[0-9])|[$€£¥%]", "", text))


def as_label(text: str) -> str:
    """A word unchanged, except integers: "2.0" becomes "2", and "2.0e+01" "20". "2e1" may be a code, and is
    unchanged.
    """
    if "." not in text or not is_number(text):
        return text
    try:
        value = Decimal(text.strip())  # exact for any number of digits
    except InvalidOperation:  # the exponent has too many digits
        return text
    return str(int(value)) if value.adjusted() < _MOST_DIGITS and value == value.to_integral_value() else text


def other_forms(words: Iterable[str]) -> dict[str, str]:
    """The composed form of each word that is also there in that form. macOS writes an accent as its own character."""
    composed = {word: normalize("NFC", word) for word in words}
    return {word: form for word, form in composed.items() if form != word and form in composed}


def spellings(words: Iterable[str]) -> str:
    """A message about labels that may be the same word, such as `Basalt` and `basalt `; empty if there are none.

    They differ only in case, in spaces and full stops around them, or in their Unicode form.
    """
    alike = defaultdict(list)
    for word in words:
        alike[" ".join(normalize("NFKC", word).casefold().strip(" .").split())].append(str(word))
    groups = [found for key, found in alike.items() if len(key) > 1 and len(found) > 1]
    if not groups:
        return ""
    look_alike = len({normalize("NFC", word) for word in groups[0]}) < len(groups[0])
    shown = " and ".join(map(ascii if look_alike else repr, groups[0]))
    return f"{shown}, and {len(groups) - 1} more" if len(groups) > 1 else shown


def _distinct(labels: np.ndarray) -> np.ndarray:
    """As `np.unique`, but without sorting all labels if some of them already show every integer in their range."""
    if labels.dtype.kind in "bui" and len(labels) > _FIRST_LOOK:
        some: np.ndarray = np.unique(labels[:_FIRST_LOOK])
        if len(some) == int(labels.max()) - int(labels.min()) + 1:
            return some
    return np.unique(labels)


def _is_real(text: str) -> bool:
    """Whether a text is a number that cannot be a class label."""
    return is_number(text) and not _WHOLE_NUMBER.fullmatch(text) and isfinite(float(text))


def _words(labels: np.ndarray) -> list[str]:
    return [label for label in labels.tolist() if not is_number(label)] if labels.dtype.kind == "U" else []
