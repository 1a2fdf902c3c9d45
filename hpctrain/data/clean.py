"""Finds, counts and reports missing and infinite values."""

from __future__ import annotations

import math
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

import numpy as np

from hpctrain.base.formatting import count
from hpctrain.data.order import Indices

Missing = Literal["refuse", "drop", "impute"]
TARGET = -1
"""The position that represents the target of a sample."""


@dataclass(frozen=True)
class CleaningReport:
    """The missing and infinite values in some samples, and how they are handled.

    Reports of disjoint samples can be merged.

    Attributes:
        samples: number of samples checked.
        missing: number of missing values: NaN, an empty cell, null.
        infinite: number of infinite values.
        bad_samples: samples with at least one of either.
        dropped: samples that are removed.
        imputed: values that are replaced by the mean of the training data.
        first: the first bad value: row in the source, and flat position in the sample or `TARGET`.
    """

    samples: int = 0
    missing: int = 0
    infinite: int = 0
    bad_samples: int = 0
    dropped: int = 0
    imputed: int = 0
    first: tuple[int, int] | None = None

    def merge(self, other: CleaningReport) -> CleaningReport:
        """The report on the samples of both."""
        return CleaningReport(
            self.samples + other.samples,
            self.missing + other.missing,
            self.infinite + other.infinite,
            self.bad_samples + other.bad_samples,
            self.dropped + other.dropped,
            self.imputed + other.imputed,
            min((first for first in (self.first, other.first) if first is not None), default=None),
        )

    def found(self) -> str:
        """A description of the bad values."""
        counts = [(self.missing, "missing"), (self.infinite, "infinite")]
        kinds = " and ".join(f"{number:,} {kind}" for number, kind in counts if number) or "no missing"
        noun = "value" if self.missing + self.infinite == 1 else "values"
        return f"{kinds} {noun} in {self.bad_samples:,} of {self.samples:,} samples"

    def done(self) -> str:
        """A description of the bad values and how they were handled."""
        actions = [f"{count(self.dropped, 'sample')} dropped"] if self.dropped else []
        if self.imputed:
            actions.append(f"{count(self.imputed, 'value')} replaced by the mean of the training data")
        return ": ".join([self.found(), ", ".join(actions) or "kept"])


def clean(
    rows: Indices, inputs: np.ndarray, targets: np.ndarray, missing: Missing
) -> tuple[CleaningReport, np.ndarray]:
    """Search samples for missing and infinite values, and decide which samples to remove.

    A target cannot be imputed: with "impute", a sample without a target is removed. "refuse" removes nothing; the
    caller raises the error when the reports of all ranks are merged.

    Arguments: the (n,) rows of the samples in their source, ascending; inputs (n, ...), real numbers; targets (n, ...),
    numbers or words, where an empty word is a missing one. Returns the report and the removed rows.
    """
    inputs, targets = _as_numbers(inputs), _as_numbers(targets)
    if np.isfinite(inputs).all() and np.isfinite(targets).all():
        return CleaningReport(len(rows)), rows[:0]
    bad_inputs, bad_targets = ~np.isfinite(inputs), ~np.isfinite(targets)
    without_target = bad_targets.any(axis=1)
    bad = np.asarray(bad_inputs.any(axis=1) | without_target)
    out = {"refuse": np.zeros_like(bad), "drop": bad, "impute": without_target}[missing]
    num_missing = int(np.isnan(inputs).sum() + np.isnan(targets).sum())
    first = bad.argmax()
    report = CleaningReport(
        samples=len(rows),
        missing=num_missing,
        infinite=int(bad_inputs.sum()) + int(bad_targets.sum()) - num_missing,
        bad_samples=int(bad.sum()),
        dropped=int(out.sum()),
        imputed=int(bad_inputs[~out].sum()) if missing == "impute" else 0,
        first=(int(rows[first]), int(bad_inputs[first].argmax()) if bad_inputs[first].any() else TARGET),
    )
    return report, rows[out]


def have_values(targets: np.ndarray) -> np.ndarray:
    """Which of (n, ...) targets are neither missing nor infinite."""
    return np.asarray(np.isfinite(_as_numbers(targets)).all(axis=1))


def may_be_words(targets: np.ndarray) -> bool:
    """Whether some of (n,) words are not finite numbers, such as "inf" and "nan"."""
    return targets.dtype.kind == "U" and not have_values(targets[targets != ""]).all()


def possible_gaps(words: np.ndarray) -> set[str]:
    """The distinct words, except those with digits and no letter, which are neither missing nor infinite."""
    words, length = words.ravel(), words.itemsize // 4
    if length < sys.float_info.max_10_exp and words.dtype.isnative:
        highest = words.view(np.uint32).reshape(len(words), length).max(axis=1, initial=0)
        words = words[(highest < ord("0")) | (highest > ord("9"))]
    return {*words.tolist()}


def _as_numbers(values: np.ndarray) -> np.ndarray:
    """(n, ...) values as (n, m) numbers. A word is NaN (an empty one, "-nan"), infinite ("inf", "1e400"), or else 0."""
    values = values.reshape(len(values), math.prod(values.shape[1:]))
    if values.dtype.kind != "U":
        return values
    numbers = np.zeros(values.shape)
    for word in possible_gaps(values):
        with suppress(ValueError):
            if not math.isfinite(number := float(word or "nan")):
                numbers[values == word] = number
    return numbers
