"""`Climatology`: what is usual at each point in the training period, and how long a departure from it lasts.

Two passes, divided among the ranks. The first sums the values of each bin of `Cycles`, and fits the waves to these
means, so values may be missing anywhere. The second looks at the anomalies.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, replace
from functools import partial
from operator import add
from typing import Any

import numpy as np

from hpctrain.data.sources.catalog import note_progress
from hpctrain.fields.bounds import Extremes
from hpctrain.fields.cycles import Clock, Cycles
from hpctrain.fields.periods import FieldPeriod
from hpctrain.fields.scaling import ChannelSums
from hpctrain.fields.schema import TARGET
from hpctrain.fields.series import FieldSeries
from hpctrain.layout.blocks import block
from hpctrain.layout.rank_group import RankGroup

MOST_COEFFICIENTS = 2**28
"""Each rank and each checkpoint holds them, in float32. Beyond this, the finest waves are left out."""
_MOST_SUMS = 2**24  # at a time; more bins take further passes
_SIGNIFICANCE = 3  # how many times more variance a cycle has than chance would give it


@dataclass(frozen=True)
class Climatology:
    """Values are in the units of the files.

    Attributes:
        coefficients: (terms, channels, height, width), of the departure from the mean at each point.
        damping: at each point, the share of an anomaly that is left after a step, by least squares.
        size, change: (channels, 1, 1), the root mean squares of the anomalies and of their changes in a step.
        cyclic: the channels that have a cycle.
    """

    cycles: Cycles
    coefficients: np.ndarray
    damping: np.ndarray
    size: np.ndarray
    change: np.ndarray
    cyclic: list[int]

    def to_state(self) -> dict[str, Any]:
        """For a checkpoint."""
        return {**vars(self), "cycles": {**vars(self.cycles)}}

    @classmethod
    def from_state(cls, state: Mapping[str, Any]) -> Climatology:
        """The reverse of `to_state`."""
        entries = {**state, "cycles": Cycles(**state["cycles"])}
        return cls(**entries)

    def departures(self, phases: np.ndarray) -> np.ndarray:
        """(times, channels, height, width): the climatology at these phases, less the mean at each point."""
        return _departures(self.cycles, self.coefficients, phases)


def _departures(cycles: Cycles, coefficients: np.ndarray, phases: np.ndarray) -> np.ndarray:
    # Unlike a matrix product, this has the same bits for any number of times and threads.
    return np.asarray(np.einsum("tk,kcyx->tcyx", cycles.terms(phases).astype(np.float32), coefficients))


def fit_climatology(period: FieldPeriod, mean_field: np.ndarray, ranks: RankGroup) -> tuple[Climatology, Extremes]:
    """That of a period with this mean, and the extremes of its targets. All ranks; raises DataError."""
    series, rows, clock = period.series, np.flatnonzero(period.has_targets), Clock(period.series.axis)
    span = np.ptp(series.axis.step.positions(series.axis.times)[rows]) + 1
    cycles = Cycles.of(clock, rows, span)
    cycles = replace(cycles, waves=cycles.waves[: max(MOST_COEFFICIENTS // mean_field.size - 1, 0) // 2])
    coefficients = _fit_waves(series, rows, clock, cycles, mean_field, ranks)

    sums = ranks.merged(partial(_anomaly_sums, period, clock, cycles, coefficients, mean_field, ranks), add)
    products, squares = sums.pairs
    damping = (products / np.where(squares, squares, 1)).clip(-1, 1).astype(np.float32)
    size, change = (np.sqrt(some.mean_square).reshape(-1, 1, 1) for some in (sums.anomalies, sums.changes))

    # Waves also fit noise. Its variance at their frequencies is that of red noise with the anomalies' damping.
    memory = (products.sum((1, 2)) / squares.sum((1, 2)).clip(min=1e-300)).clip(-0.999, 0.999)
    cosines = np.cos(2 * np.pi * np.reshape(cycles.waves, (-1, 2)) @ clock.rates)[:, None]
    by_chance = (2 * (1 - memory**2) / (1 + memory**2 - 2 * memory * cosines)).sum(0) / len(rows)
    of_cycle = sums.about_mean.mean_square - sums.anomalies.mean_square
    is_cyclic = of_cycle > _SIGNIFICANCE * by_chance * sums.anomalies.mean_square
    cyclic = np.flatnonzero(is_cyclic).tolist() if cycles.waves else []
    return Climatology(cycles, coefficients, damping, size, change, cyclic), sums.extremes


def _own_blocks(series: FieldSeries, rows: np.ndarray, ranks: RankGroup) -> Iterator[np.ndarray]:
    own = rows[block(len(rows), ranks.size, ranks.rank)]
    for some in np.split(own, np.flatnonzero(np.diff(own // series.block_height)) + 1) if len(own) else ():
        note_progress()
        yield some


def _fit_waves(
    series: FieldSeries, rows: np.ndarray, clock: Clock, cycles: Cycles, mean_field: np.ndarray, ranks: RankGroup
) -> np.ndarray:
    terms = cycles.terms(clock.phases(rows))
    coefficients = np.zeros((terms.shape[1], *mean_field.shape), np.float32)
    if not cycles.waves:
        return coefficients
    bins = np.searchsorted(cycles.seen, cycles.bins(clock.phases(rows)))
    weights = np.sqrt(np.bincount(bins))
    of_bins = np.stack([terms[bins == number].mean(0) for number in range(len(weights))])
    weighted = of_bins * weights[:, None]
    fit = np.linalg.pinv(weighted, rcond=1e-3) * weights  # from the means of the bins

    def sums_of(numbers: np.ndarray) -> np.ndarray:
        sums = np.zeros((2, len(numbers), *mean_field.shape))
        for some in _own_blocks(series, rows[np.isin(bins, numbers)], ranks):
            # With the rows between them, or each would decode its chunk again.
            values = series.read(TARGET, np.arange(some[0], some[-1] + 1))[some - some[0]] - mean_field
            places = bins[rows.searchsorted(some)] - numbers[0]
            for place in np.unique(places):
                sums[0, place] += np.count_nonzero(~np.isnan(values[places == place]), axis=0)
                sums[1, place] += np.nansum(values[places == place], axis=0, dtype=np.float64)
        return sums

    num_passes = min(math.ceil(len(weights) * mean_field.size / _MOST_SUMS), len(weights))
    for numbers in np.array_split(np.arange(len(weights)), num_passes):
        counts, totals = ranks.merged(partial(sums_of, numbers), add)
        means = totals / np.maximum(counts, 1)
        for coefficient, factors in zip(coefficients, fit[:, numbers], strict=True):
            coefficient += np.einsum("b,bcyx->cyx", factors, means)
    return coefficients


@dataclass
class _AnomalySums:
    """`pairs`: at each point, over consecutive anomalies: their products, and the squares of the first."""

    about_mean: ChannelSums
    anomalies: ChannelSums
    changes: ChannelSums
    pairs: np.ndarray
    extremes: Extremes

    def __add__(self, other: _AnomalySums) -> _AnomalySums:
        return _AnomalySums(*(getattr(self, field.name) + getattr(other, field.name) for field in fields(self)))


def _anomaly_sums(
    period: FieldPeriod,
    clock: Clock,
    cycles: Cycles,
    coefficients: np.ndarray,
    mean_field: np.ndarray,
    ranks: RankGroup,
) -> _AnomalySums:
    series = period.series
    has_previous = series.axis.follows & period.has_targets & np.roll(period.has_targets, 1)

    def sums_of(own: np.ndarray) -> _AnomalySums:
        previous = own[has_previous[own]] - 1
        rows = np.union1d(own, previous)
        values, is_own = series.read(TARGET, rows), np.isin(rows, own)
        about_mean = values - mean_field
        anomalies = about_mean - _departures(cycles, coefficients, clock.phases(rows))
        places = np.flatnonzero(is_own & has_previous[rows])
        before, after = anomalies[places - 1].astype(np.float64), anomalies[places]
        pairs = np.stack([np.nansum(before * after, 0), np.nansum(np.where(np.isnan(after), 0, before) ** 2, 0)])
        by_channel = map(ChannelSums.of, (about_mean[is_own], anomalies[is_own], after - before))
        return _AnomalySums(next(by_channel), next(by_channel), next(by_channel), pairs, Extremes.of(values[is_own]))

    blocks = _own_blocks(series, np.flatnonzero(period.has_targets), ranks)
    return sum(map(sums_of, blocks), sums_of(np.empty(0, np.int64)))
