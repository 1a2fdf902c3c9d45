"""Finds, counts and reports missing and infinite values."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

import numpy as np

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
        kinds = " and ".join(f"{count:,} {kind}" for count, kind in counts if count) or "no missing"
        return f"{kinds} value{_s(self.missing + self.infinite)} in {self.bad_samples:,} of {self.samples:,} samples"

    def done(self) -> str:
        """A description of the bad values and how they were handled."""
        actions = [f"{self.dropped:,} sample{_s(self.dropped)} dropped"] if self.dropped else []
        if self.imputed:
            actions.append(f"{self.imputed:,} value{_s(self.imputed)} replaced by the mean of the training data")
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
    inputs, targets = _flat(inputs), _flat(targets)
    bad_inputs, bad_targets = _bad(inputs), _bad(targets)
    if not (bad_inputs.any() or bad_targets.any()):
        return CleaningReport(len(rows)), rows[:0]
    without_target = bad_targets.any(axis=1)
    bad = np.asarray(bad_inputs.any(axis=1) | without_target)
    out = {"refuse": np.zeros_like(bad), "drop": bad, "impute": without_target}[missing]
    num_missing = _num_missing(inputs) + _num_missing(targets)
    report = CleaningReport(
        samples=len(rows),
        missing=num_missing,
        infinite=int(bad_inputs.sum()) + int(bad_targets.sum()) - num_missing,
        bad_samples=int(bad.sum()),
        dropped=int(out.sum()),
        imputed=int(bad_inputs[~out].sum()) if missing == "impute" else 0,
        first=_first(rows, bad, bad_inputs),
    )
    return report, rows[out]


def have_values(targets: np.ndarray) -> np.ndarray:
    """Which of (n, ...) targets are neither missing nor infinite."""
    return np.asarray(~_bad(_flat(targets)).any(axis=1))


def may_be_words(targets: np.ndarray) -> bool:
    """Whether some of (n,) words are not finite numbers, such as "inf" and "nan"."""
    return targets.dtype.kind == "U" and any(word and not math.isfinite(_value(word)) for word in {*targets.tolist()})


def _first(rows: Indices, bad: np.ndarray, bad_inputs: np.ndarray) -> tuple[int, int] | None:
    if not bad.any():
        return None
    sample = int(bad.argmax())
    row = bad_inputs[sample]
    return int(rows[sample]), int(row.argmax()) if row.any() else TARGET


def _flat(values: np.ndarray) -> np.ndarray:
    return values.reshape(len(values), int(np.prod(values.shape[1:])))


def _bad(values: np.ndarray) -> np.ndarray:
    """Which of (n, m) values are missing or infinite."""
    return np.asarray(~np.isfinite(values if values.dtype.kind != "U" else _spelled(values)))


def _num_missing(values: np.ndarray) -> int:
    return int(np.isnan(values if values.dtype.kind != "U" else _spelled(values)).sum())


def _spelled(words: np.ndarray) -> np.ndarray:
    """The meaning of (n, m) words: NaN for a missing value (an empty word, "-nan"), infinity ("inf", "1e400"), else
    0.
    """
    gaps = {word: value for word in set(words.ravel().tolist()) if not math.isfinite(value := _value(word))}
    values = np.zeros(words.shape)
    for word, value in gaps.items():
        values[words == word] = value
    return values


def _value(word: str) -> float:
    try:
        return float(word or "nan")
    except ValueError:
        return 0.0


def _s(count: int) -> str:
    return "" if count == 1 else "s"
