"""The cycles of the year and of the day: where a time lies in them, and the waves that describe them."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

import numpy as np

from hpctrain.fields.time_axis import TimeAxis

_DAY = 86_400
_DAYS_OF_YEAR = {"360_day": 360, "noleap": 365, "all_leap": 366, "julian": 365.25}
_MONTHS_SINCE = re.compile(r"months? since +\d+(?:-(\d+))?")
_YEAR_WAVES, _DAY_WAVES, _MOST_SLOTS = 3, 4, 24
_ROUNDING = 1e-6  # of a phase


class Clock:
    """The phases of the rows of a series, and of the times after them.

    Attributes:
        rates: the years and the days of a step; 0 if the times do not have that cycle.
        is_monthly: whether steps are months of the calendar.
    """

    def __init__(self, axis: TimeAxis) -> None:
        step, times = axis.step, axis.times
        counted = _MONTHS_SINCE.match(step.units) if step.size > 0.99 else None
        self.is_monthly = bool(counted or (step.has_dates and step.units == "months"))
        self.rates, self._phases = np.zeros(2), np.zeros((len(axis), 2))
        if self.is_monthly:
            months = np.floor(step.positions(times) * step.size + 0.01) + int(counted[1] or 1 if counted else 0)
            self.rates[0], self._phases[:, 0] = round(step.size) / 12, months % 12 / 12
        elif step.has_dates:
            seconds = np.array([_DAYS_OF_YEAR.get(times.calendar, 365.2425) * _DAY, _DAY])
            self.rates, self._phases = step.size / seconds, times.values[:, None] / seconds % 1

    def phases(self, rows: np.ndarray | int, steps: np.ndarray | int = 0) -> np.ndarray:
        """(times, 2): the shares of the year and of the day that have passed so many steps after these rows."""
        return np.asarray((self._phases[rows] + np.reshape(steps, (-1, 1)) * self.rates) % 1)


@dataclass(frozen=True)
class Cycles:
    """Those that a period covers. Each of its times lies in a bin: a season and a slot of the day.

    Attributes:
        waves: for each, how often it repeats in a year and in a day; the most important first.
        seen: the bins that the period has.
    """

    num_seasons: int
    num_slots: int
    waves: list[list[int]]
    seen: list[int]

    @classmethod
    def of(cls, clock: Clock, rows: np.ndarray, span: float) -> Cycles:
        """`span`: the steps from the first of these rows to the end of the last."""
        years, days = span * clock.rates
        has_year = clock.rates[0] <= 0.5 and years > (1.99 if clock.is_monthly else 0.99)
        num_slots = min(round(1 / clock.rates[1]), _MOST_SLOTS) if 0 < clock.rates[1] <= 0.5 and days >= 2 else 1
        most = (6 if clock.is_monthly else _YEAR_WAVES) * int(has_year)  # six waves meet all twelve means
        waves = [[in_year, 0] for in_year in range(1, most + 1)]
        for in_day in range(1, min(num_slots // 2, _DAY_WAVES) + 1):  # the course of a day changes with the season
            waves += [[in_year, in_day] for in_year in ((0, 1, -1) if has_year else (0,))]
        cycles = cls(12 if has_year else 1, num_slots, sorted(waves, key=lambda wave: abs(wave[0]) + wave[1]), [])
        return replace(cycles, seen=np.unique(cycles.bins(clock.phases(rows))).tolist())

    def bins(self, phases: np.ndarray) -> np.ndarray:
        """The number of that of each time."""
        seasons, slots = (((phases + _ROUNDING) % 1) * [self.num_seasons, self.num_slots]).astype(np.int64).T
        return np.asarray(seasons * self.num_slots + slots)

    def terms(self, phases: np.ndarray) -> np.ndarray:
        """(times, terms): 1, and the cosine and the sine of each wave. All are 0 in a bin that was not seen."""
        angles = 2 * np.pi * phases @ np.reshape(self.waves, (-1, 2)).T
        terms = np.column_stack([np.ones(len(phases)), np.cos(angles), np.sin(angles)])
        is_seen = np.isin(self.bins(phases), self.seen)[:, None]
        return np.asarray(terms * is_seen)

    def in_words(self) -> str:
        """Empty if there are none."""
        return " and ".join(["season"] * (self.num_seasons > 1) + ["time of day"] * (self.num_slots > 1))
