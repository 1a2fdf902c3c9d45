"""One pass over a series, divided among the ranks: its scaling, the times without values, and checksums."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from zlib import crc32

import numpy as np

from hpctrain.data.sources.catalog import note_progress
from hpctrain.errors import DataError
from hpctrain.fields.scaling import ChannelSums, FieldScaling, scaling_of
from hpctrain.fields.schema import CONSTANT, FORCING, ROLES, TARGET
from hpctrain.fields.series import FieldSeries
from hpctrain.layout.blocks import block
from hpctrain.layout.rank_group import RankGroup

_MODULUS = 10**8  # a run compares the numbers of a fingerprint to nine digits


@dataclass(frozen=True)
class FieldSurvey:
    """The findings of the pass, as a run records them.

    Attributes:
        scaling: of the training rows.
        empty_rows: by variable, the rows in which all its values are missing. A constant has only the first of them.
        checksums: of the values and times of the training rows, and of the others.
    """

    scaling: FieldScaling
    empty_rows: dict[str, np.ndarray]
    checksums: list[int]


@dataclass
class _Sums:
    """Of some rows. `at_points`: of the targets at each point, their number and their total.

    `has_values`: by role, whether each channel has any, also outside of training.
    """

    by_role: dict[str, ChannelSums]
    changes: ChannelSums
    at_points: np.ndarray
    empty_rows: dict[str, list[int]]
    checksums: np.ndarray
    has_values: dict[str, np.ndarray]

    def merge(self, other: _Sums) -> _Sums:
        return _Sums(
            {role: sums + other.by_role[role] for role, sums in self.by_role.items()},
            self.changes + other.changes,
            self.at_points + other.at_points,
            {name: rows + other.empty_rows[name] for name, rows in self.empty_rows.items()},
            self.checksums + other.checksums,
            {role: has_values | other.has_values[role] for role, has_values in self.has_values.items()},
        )


def survey_series(series: FieldSeries, is_training: np.ndarray, ranks: RankGroup) -> tuple[FieldSurvey, np.ndarray]:
    """Return the findings, and the mean of the targets at each point. All ranks; raises DataError.

    `is_training`: for each row.
    """
    sums = ranks.merged(partial(_sums_of_rank, series, is_training, ranks), _Sums.merge)
    if is_training.any():
        _check_trained_channels(series, sums)
    scaling = scaling_of(sums.by_role, sums.changes)
    empty_rows = {name: np.array(rows, np.int64) for name, rows in sums.empty_rows.items()}
    numbers, totals = sums.at_points
    mean_field = np.where(numbers, totals / np.maximum(numbers, 1), scaling.mean[TARGET])
    return FieldSurvey(scaling, empty_rows, (sums.checksums % _MODULUS).tolist()), mean_field


def _check_trained_channels(series: FieldSeries, sums: _Sums) -> None:
    """A channel that begins after the training period could not be standardised."""
    for role, of_training in sums.by_role.items():
        is_late = sums.has_values[role] & (of_training.num_finite == 0)
        if is_late.any() and of_training.num_values.any():
            name = series.schema.channel_names(role)[is_late.argmax()]
            raise DataError(
                f'{series.path} has values of "{name}" only after the training period: leave it out, or merge it '
                "with the entry that it continues"
            )


def _sums_of_rank(series: FieldSeries, is_training: np.ndarray, ranks: RankGroup) -> _Sums:
    axis, schema = series.axis, series.schema
    no_values = {role: series.read(role, np.empty(0, np.int64)) for role in ROLES}
    height = series.block_height
    starts = range(0, len(axis), height)
    starts = starts[block(len(starts), ranks.size, ranks.rank)]

    # Constants are read where they are first stored, not for each time.
    is_new_constant = np.zeros(len(axis), bool)
    for variable, _ in schema.channels(CONSTANT):
        is_new_constant |= np.diff(axis.stored_rows[variable.name], prepend=-1) != 0

    sums = _Sums(
        {role: ChannelSums.of(values) for role, values in no_values.items()},
        ChannelSums.of(no_values[TARGET]),
        np.zeros((2, *no_values[TARGET].shape[1:]) if is_training.any() else (2, 1, 1, 1)),
        {variable.name: [] for variable in schema.variables},
        np.zeros(2, np.int64),
        {role: np.zeros(values.shape[1], bool) for role, values in no_values.items()},
    )
    previous = series.read(TARGET, np.array([max(starts[0] - 1, 0)])) if starts else no_values[TARGET]
    for start in starts:
        note_progress()
        rows = np.arange(start, min(start + height, len(axis)))
        targets = _add(sums, series, TARGET, rows, is_training)
        _add(sums, series, FORCING, rows, is_training)
        _add(sums, series, CONSTANT, rows[is_new_constant[rows]], is_training)
        if is_training[rows].any():
            changes = np.diff(targets, axis=0, prepend=previous)
            sums.changes += ChannelSums.of(changes[is_training[rows] & axis.follows[rows]])
            trained = targets[is_training[rows]]
            sums.at_points[0] += np.count_nonzero(~np.isnan(trained), axis=0)
            sums.at_points[1] += np.nansum(trained, axis=0, dtype=np.float64)
        previous = targets[-1:]
    return sums


def _add(sums: _Sums, series: FieldSeries, role: str, rows: np.ndarray, is_training: np.ndarray) -> np.ndarray:
    """Add the values of a role in these rows, and return them."""
    values = series.read(role, rows)
    is_missing = np.isnan(values)
    sums.has_values[role] |= ~is_missing.all(axis=(0, 2, 3))
    is_counted = is_training[rows].copy()
    for variable, channels in series.schema.channels(role):
        is_empty = is_missing[:, channels].all(axis=(1, 2, 3))
        sums.empty_rows[variable.name] += rows[is_empty].tolist()
        is_counted &= ~is_empty
    sums.by_role[role] += ChannelSums.of(values[is_counted])

    values[is_missing] = np.nan  # NaN has many patterns of bits
    for row, of_row in zip(rows.tolist(), values, strict=True):
        place = f"{role} {row} {series.axis.times.values[row]:.3f}".encode()
        sums.checksums[int(not is_training[row])] += crc32(of_row, crc32(place))
    return values
