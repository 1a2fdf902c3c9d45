"""Finds the times of the training data that the test data have too."""

from __future__ import annotations

from functools import cache

import numpy as np

from hpctrain.fields.schema import TARGET
from hpctrain.fields.series import FieldSeries

_MOST_POINTS = 1024  # of a time, that are compared
_SAME = 1e-3  # in deviations of the field: a copy may be rounded


def shared_rows(training: FieldSeries, test: FieldSeries) -> np.ndarray:
    """For each row of `training`, whether `test` has it. Raises DataError.

    Other members and simulations have the same times, and may begin or end alike. So the first target decides, in the
    middle and at the end of the times that two series have in common.
    """
    is_shared = np.zeros(len(training.axis), bool)
    if not training.axis.times.is_comparable(test.axis.times):
        return is_shared

    resolution = max(training.resolution, test.resolution)

    @cache
    def points(series: FieldSeries, row: int) -> np.ndarray:
        values = series.read(TARGET, np.array([row]))[0, 0].ravel()
        known = values[~np.isnan(values)]
        return np.append(known[:: len(known) // _MOST_POINTS + 1], known.max(initial=-np.inf))

    def are_same(row: int, test_row: int) -> bool:
        one, other = points(training, row), points(test, test_row)
        if len(one) != len(other) or len(one) == 1:
            return len(one) == len(other)
        return bool(abs(one - other).max() <= _SAME * one.std() + resolution)

    # One file may stamp a mean at the beginning of its step, and the other in the middle.
    times, test_times = (np.floor(training.axis.step.positions(one.axis.times) + 0.25) for one in (training, test))
    for test_rows in _by_series(test, np.arange(len(test.axis))):
        for rows in _by_series(training, np.flatnonzero(np.isin(times, test_times[test_rows]))):
            _, own, other = np.intersect1d(times[rows], test_times[test_rows], return_indices=True)
            places = len(own) // 2, len(own) - 1, len(own) // 4
            is_shared[rows] |= all(are_same(int(rows[own[at]]), int(test_rows[other[at]])) for at in places)
    return is_shared


def _by_series(series: FieldSeries, rows: np.ndarray) -> list[np.ndarray]:
    return np.split(rows, np.flatnonzero(np.diff(series.axis.series[rows])) + 1) if len(rows) else []
