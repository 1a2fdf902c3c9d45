"""The times of a series in any calendar, or as plain numbers, and the step between them."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpctrain.base.formatting import count
from hpctrain.data.units import same_units

EPOCH = "seconds since 1970-01-01"
TOLERANCE = 0.02
"""In steps. Times in float32 are rounded."""

_DAY = 86_400
_DIGITS_OF_DAYS = "day as %Y%m%d"  # the absolute times of CDO
_ALIASES = {"gregorian": "standard", "365_day": "noleap", "366_day": "all_leap"}


@dataclass(frozen=True)
class FieldTimes:
    """Some times.

    Attributes:
        values: float64. Dates are seconds since `EPOCH`, and other times are as stored.
        stored: the numbers in `units`.
        calendar: empty unless they are dates.
    """

    values: np.ndarray
    stored: np.ndarray
    units: str = ""
    calendar: str = ""

    @classmethod
    def of(cls, variable: Any) -> FieldTimes:
        """Read an `xarray.Variable` that is not decoded."""
        import cftime
        import xarray

        stored, units = np.atleast_1d(variable.values), str(variable.attrs.get("units", ""))
        calendar = str(variable.attrs.get("calendar", "standard")).lower()
        if units.startswith(_DIGITS_OF_DAYS):
            with suppress(ValueError):
                seconds = cftime.date2num([_date_of(day, calendar) for day in stored.tolist()], EPOCH, calendar)
                seconds = np.asarray(seconds + (stored % 1 * _DAY).round(), np.float64)
                return cls(seconds, seconds, EPOCH, _ALIASES.get(calendar, calendar))
        if stored.dtype.kind == "M":  # Zarr has a type for dates
            seconds = _seconds(stored)
            return cls(seconds, seconds, EPOCH, "standard")
        if " since " in units and np.isfinite(stored).all():
            # "months since" is no fixed duration, so such times stay numbers.
            with suppress(ValueError, OverflowError), warnings.catch_warnings():
                warnings.simplefilter("ignore")
                encoded = xarray.Dataset({"dates": ("time", stored, {"units": units, "calendar": calendar})})
                dates = xarray.decode_cf(encoded)["dates"].values
                seconds = _seconds(dates) if dates.dtype.kind == "M" else cftime.date2num(dates, EPOCH, calendar)
                return cls(np.asarray(seconds, np.float64), stored, units, _ALIASES.get(calendar, calendar))
        return cls(stored.astype(np.float64), stored, units)

    @classmethod
    def joined(cls, parts: Sequence[FieldTimes]) -> FieldTimes:
        """The times of several files that are `comparable`."""
        first, values = parts[0], np.concatenate([part.values for part in parts])
        if first.calendar and any((part.units, part.calendar) != (first.units, first.calendar) for part in parts):
            return cls(values, values if (values % 1).any() else values.astype(np.int64), EPOCH, first.calendar)
        return cls(values, np.concatenate([part.stored for part in parts]), first.units, first.calendar)

    def at(self, positions: np.ndarray) -> FieldTimes:
        """Some of them."""
        return FieldTimes(self.values[positions], self.stored[positions], self.units, self.calendar)

    def is_comparable(self, other: FieldTimes) -> bool:
        """Whether equal `values` mean the same time."""
        if self.calendar or other.calendar:
            return self.calendar == other.calendar or {self.calendar, other.calendar} == {
                "standard",
                "proleptic_gregorian",
            }
        return same_units(self.units, other.units)

    @property
    def kind(self) -> str:
        """For messages."""
        return f"the calendar {self.calendar}" if self.calendar else f'times that are numbers in "{self.units}"'

    def dates(self) -> Any:
        """An array of cftime's dates."""
        import cftime

        return cftime.num2date(self.values.round(), EPOCH, self.calendar)

    def span_in_words(self) -> str:
        """From the earliest to the latest."""
        return f"from {self.in_words(int(self.values.argmin()))} to {self.in_words(int(self.values.argmax()))}"

    def in_words(self, position: int) -> str:
        """One of the times, for messages."""
        if not self.calendar:
            return f"{self.values[position]:g}"
        return str(self.at(np.array([position])).dates()[0]).removesuffix(":00").removesuffix(" 00:00")


def with_units_of_days(variable: Any) -> None:
    """Give an `xarray.Variable` its units, if it has none and its numbers are dates such as 20200131."""
    if "units" in variable.attrs or variable.dtype.kind not in "iuf":
        return
    days = np.floor(variable.values)
    months, days_of_month = days // 100 % 100, days % 100
    are_dates = (abs(days - 2e7) < 1e7) & (abs(months - 6.5) < 6) & (abs(days_of_month - 16) < 16)
    if are_dates.all():
        variable.attrs["units"] = _DIGITS_OF_DAYS


def _date_of(digits: float, calendar: str) -> Any:
    import cftime

    year, rest = divmod(int(digits), 10_000)
    return cftime.datetime(year, *divmod(rest, 100), calendar=calendar)


def _seconds(dates: np.ndarray) -> np.ndarray:
    return np.asarray((dates.astype("datetime64[us]") - np.datetime64(0, "us")) / np.timedelta64(1, "s"))


@dataclass(frozen=True)
class TimeStep:
    """The time between two states.

    Attributes:
        units: those of the files if their times are no dates; otherwise "seconds", or "months" of the calendar.
    """

    size: float
    units: str
    has_dates: bool

    @classmethod
    def of(cls, series: Sequence[FieldTimes]) -> TimeStep | None:
        """The usual distance of the ascending times in some series; None if none has two."""
        first = series[0]
        distance = _usual_distance([times.values for times in series])
        if distance is None:
            return None
        if not first.calendar:
            return cls(distance, first.units, has_dates=False)
        if distance >= 28 * _DAY and np.ptp([date.day for times in series for date in times.dates()]) <= 3:
            months = _usual_distance([*map(_months, series)])
            return cls(months or 1.0, "months", has_dates=True)
        return cls(float(round(distance)) if distance >= 60 else distance, "seconds", has_dates=True)

    def positions(self, times: FieldTimes) -> np.ndarray:
        """The times in units of this step."""
        values = _months(times) if self.has_dates and self.units == "months" else times.values
        positions: np.ndarray = values / self.size
        return positions

    def equals(self, other: TimeStep) -> bool:
        """Whether a model of one step serves for the other."""
        has_same_units = same_units(self.units.partition(" since ")[0], other.units.partition(" since ")[0])
        return has_same_units and abs(self.size / other.size - 1) <= TOLERANCE

    def in_words(self, num_steps: int = 1) -> str:
        """Such as "18 h"."""
        length = num_steps * self.size
        if not self.has_dates:
            return f"{length:.4g} {self.units.partition(' since ')[0]}".strip()
        if self.units == "months":
            return count(round(length), "month")
        seconds, name = self.natural_unit()
        return f"{length / seconds:g} {name}"

    def natural_unit(self) -> tuple[int, str]:
        """For a step in seconds: the largest unit of which it is a multiple, and its symbol."""
        units = (_DAY, "d"), (3600, "h"), (60, "min")
        return next(((seconds, name) for seconds, name in units if self.size % seconds == 0), (1, "s"))


def _usual_distance(series: Sequence[np.ndarray]) -> float | None:
    distances = np.sort(np.concatenate([np.diff(values) for values in series]))
    if not len(distances):
        return None
    median = distances[(len(distances) - 1) // 2]
    return float(distances[abs(distances - median) <= 2 * TOLERANCE * median].mean())  # rounding errors cancel


def _months(times: FieldTimes) -> np.ndarray:
    return np.array([12 * date.year + date.month for date in times.dates()], np.float64)
