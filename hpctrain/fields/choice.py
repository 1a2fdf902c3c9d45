"""`Choice`: some values of a coordinate, as `data.select`, `data.test_select` and `--starts` give them."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpctrain.data.targets import is_number
from hpctrain.errors import SettingsError
from hpctrain.fields.times import EPOCH, FieldTimes

_DATE = re.compile(r"(\d{1,4})(?:-(\d\d?)(?:-(\d\d?)(?:[T ](\d\d?)(?::(\d\d)(?::(\d\d))?)?)?)?)?")
_SECONDS_OF_LAST_PART = {3: 86_400, 4: 3600, 5: 60, 6: 1}  # by the number of parts that a date has
_ROUNDING = 5e-7  # relative: coordinates are often stored in float32


@dataclass(frozen=True)
class Choice:
    """Methods raise SettingsError.

    Attributes:
        name: of the setting, for messages.
        entries: each is a value, or a range "FIRST/LAST" that includes both ends. An end may be empty.
    """

    name: str
    entries: tuple[str, ...]

    @classmethod
    def of(cls, name: str, given: Any) -> Choice:
        """`given`: an entry, or a list of them. A single range may end with a stride: "FIRST/LAST/4"."""
        entries = given if isinstance(given, list) else [given]
        if not entries:
            raise SettingsError(f"{name} is an empty list: name some values, or omit it")
        return cls(name, tuple(str(entry).strip() for entry in entries))

    def __str__(self) -> str:
        return f'{self.name}="{", ".join(self.entries)}"'

    @property
    def stride(self) -> int:
        """1 if it has none."""
        strides = [entry.split("/", 2)[2] for entry in self.entries if entry.count("/") > 1]
        if not strides:
            return 1
        if len(self.entries) > 1 or not re.fullmatch(r"[1-9]\d{0,8}", strides[0]):
            raise SettingsError(f'{self}: a stride is a whole number from 1, after a single range: "FIRST/LAST/4"')
        return int(strides[0])

    def positions(self, values: Sequence[Any] | np.ndarray, where: str, *, is_longitude: bool = False) -> np.ndarray:
        """Those of the chosen values, with the stride. Each entry must choose some. Longitudes go east."""
        values, found = np.asarray(values), []
        for entry in self.entries:
            chosen = np.flatnonzero(values.astype(str) == entry)
            if not len(chosen) and values.dtype.kind in "iuf":
                chosen = self._of_numbers(values.astype(np.float64), entry, is_longitude)
            if not len(chosen):
                present = [*map(str, values)]
                present[3:-2] = ["..."] if len(present) > 40 else present[3:-2]
                raise SettingsError(f'{self.name} has "{entry}", but {where} has only {", ".join(present)}')
            found.append(chosen)
        chosen = found[0] if len(found) == 1 else np.unique(np.concatenate(found))
        if values.dtype.kind not in "iuf" or self.stride == 1:
            return chosen
        # In every file the stride must meet the same points, however that orders them.
        west = self._number(_ends(self.entries[0])[0], 0.0)
        keys = (values[chosen] - west + 1e-4) % 360 if is_longitude else values[chosen]
        return chosen[np.sort(keys.argsort()[:: self.stride])]

    def _of_numbers(self, values: np.ndarray, entry: str, is_longitude: bool) -> np.ndarray:
        first, last = _ends(entry)
        low, high = self._number(first, -math.inf), self._number(last, math.inf)
        rounding = min(_ROUNDING * abs(values).max(), np.diff(np.unique(values)).min(initial=math.inf) / 4)
        if not (is_longitude and math.isfinite(high - low)):
            return np.flatnonzero((min(low, high) - rounding <= values) & (values <= max(low, high) + rounding))
        if abs(high - low) >= 360:
            return np.arange(len(values))
        east = (values - low + rounding) % 360
        chosen = np.argsort(east, kind="stable")[: np.count_nonzero(east <= (high - low) % 360 + 2 * rounding)]
        widest = abs(np.diff(np.unwrap(values, period=360))).max(initial=0)
        if (hole := np.diff(east[chosen]).max(initial=0)) > 1.5 * widest:
            raise SettingsError(f"{self} goes east across {hole:g} degrees that the grid lacks: choose one side")
        return chosen

    def _number(self, text: str, otherwise: float) -> float:
        if text and not is_number(text):
            raise SettingsError(f'{self}: "{text}" is no number, but the values of the files are numbers')
        return float(text) if text else otherwise

    def has_times(self, times: FieldTimes) -> np.ndarray:
        """For each time, whether it is chosen, whatever the stride. A date stands for its whole year, month or day."""
        values = times.values.round(3) if times.calendar else times.values
        is_chosen = np.zeros(len(values), bool)
        for first, last in map(_ends, self.entries):
            low, high = self._span(first, times)[0], self._span(last, times)[1]
            is_chosen |= (low <= values) & (values <= high)
        return is_chosen

    def beginning(self, times: FieldTimes) -> FieldTimes:
        """The time from which a stride counts: the first end, or else the time 0."""
        first, _ = _ends(self.entries[0])
        value = self._span(first, times)[0] if first and times.calendar else self._number(first, 0.0)
        return FieldTimes(np.array([value]), np.array([value]), times.units, times.calendar)

    def _span(self, text: str, times: FieldTimes) -> tuple[float, float]:
        """The least and the greatest of `FieldTimes.values` that an end stands for."""
        if not text:
            return -math.inf, math.inf
        if not times.calendar:
            number = self._number(text, 0.0)
            rounding = 0 if times.stored.dtype.kind in "iu" else _ROUNDING * abs(number) / 4
            return number - rounding, number + rounding
        with suppress(ValueError):  # such as for 30 February
            if match := _DATE.fullmatch(text):
                parts = [int(part) for part in match.groups() if part]
                begin = _seconds(parts, times.calendar)
                if len(parts) > 2:
                    return begin, begin + _SECONDS_OF_LAST_PART[len(parts)] - 1e-3
                year, month = [*parts, 12][:2]
                return begin, _seconds([year + month // 12, month % 12 + 1], times.calendar) - 1e-3
        raise SettingsError(f'{self}: "{text}" is no date of {times.kind}. Write 2015, 2015-03 or 2015-03-31T06:00')


def _ends(entry: str) -> tuple[str, str]:
    first, last = [*entry.split("/"), entry][:2]
    return first.strip(), last.strip()


def _seconds(parts: list[int], calendar: str) -> float:
    import cftime

    year, month, day, hour, minute, second = [*parts, *[1, 1, 1, 0, 0, 0][len(parts) :]]
    date = cftime.datetime(year, month, day, hour, minute, second, calendar=calendar)
    return float(cftime.date2num(date, EPOCH, calendar))
