"""The check that contenders do the same work: their epochs have the same normalised samples, in any order."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from benchmarks.input.case import Case, Contender

TOLERANCE = 1e-5


def check_agreement(case: Case, folder: Path) -> None:
    """SystemExit unless the contenders in `case.agreeing` agree. They read in this process, and are not timed."""
    sums = {name: positive_sums(case.contenders[name], folder) for name in case.agreeing}
    for name in case.agreeing[1:]:
        if not np.allclose(sums[name], sums[case.agreeing[0]], rtol=TOLERANCE, atol=0):
            raise SystemExit(f'"{name}" gives other samples than "{case.agreeing[0]}"')


def positive_sums(contender: Contender, folder: Path) -> np.ndarray:
    """The sum of the positive values of each column. It changes with the mean and with the deviation that were used."""
    sums = [np.asarray(batch).clip(min=0).sum(axis=0, dtype=np.float64) for batch in contender(folder)]
    return np.asarray(np.sum(sums, axis=0))
