"""Converts the times of the CF conventions (section 4.4), such as "hours since 2019-03-01", to dates."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any

import numpy as np
import pyarrow as pa

from hpctrain.errors import DataError

_UNITS = re.compile(
    r"([a-z]+?)s? +since +(\d{1,4})-(\d\d?)-(\d\d?)(?:[ t]+(\d\d?)(?::(\d\d?)(?::(\d\d?(?:\.\d*)?))?)?)?"
    r" *(?:z|utc|gmt|[+-]?00?(?::?00)?)?"
)
_SECOND = 10**9
_NANOSECONDS = {
    "nanosecond": 1, "microsecond": 10**3, "millisecond": 10**6, "second": _SECOND, "sec": _SECOND, "s": _SECOND,
    "minute": 60 * _SECOND, "min": 60 * _SECOND, "hour": 3600 * _SECOND, "hr": 3600 * _SECOND, "h": 3600 * _SECOND,
    "day": 86400 * _SECOND, "d": 86400 * _SECOND,
}  # fmt: skip
# The first day on which each calendar agrees with that of Arrow.
_CALENDARS = {
    "standard": datetime(1582, 10, 15),
    "gregorian": datetime(1582, 10, 15),
    "proleptic_gregorian": datetime.min,
}


def as_dates(name: str, column: Any, metadata: Mapping[str, str]) -> Any:
    """Timestamps in UTC; None if the units and the calendar, which alone decide, give no such dates.

    Raises DataError for a value that is no date.
    """
    match = _UNITS.fullmatch(metadata.get("units", "").lower())
    first_day = _CALENDARS.get(metadata.get("calendar", "standard").lower())
    is_real = pa.types.is_floating(column.type)
    if not (match and match[1] in _NANOSECONDS and first_day and (is_real or pa.types.is_integer(column.type))):
        return None
    year, month, day, hour, minute = (int(number or 0) for number in match.groups()[1:6])
    try:
        origin = datetime(year, month, day, hour, minute) + timedelta(seconds=float(match[7] or 0))
    except ValueError:
        return None
    if origin < first_day:
        return None

    # In ticks, the units of the timestamps.
    unit, tick = ("ns", 1) if match[1] == "nanosecond" else ("us", 1000)
    step = _NANOSECONDS[match[1]] // tick
    start = (origin - datetime(1970, 1, 1)) // timedelta(microseconds=1) * 1000 // tick
    is_missing = column.is_null(nan_is_null=True).to_numpy(zero_copy_only=False)
    values = np.where(is_missing, 0, column.fill_null(0).to_numpy())
    if abs(start) >= 2**63:
        return None
    if (abs(values.astype(np.float64) * step + start) >= 0.99 * 2**63).any():
        raise DataError(f'--keep has "{name}", whose value {abs(values).max():g} is no date in {metadata["units"]}')
    ticks = (values // 1).astype(np.int64) * step + start
    if is_real:
        rounding = 1000 if step >= 60 * 10**6 else 1  # a third of a day is not exact to a microsecond
        ticks += np.round((values % 1).astype(np.float64) * step / rounding).astype(np.int64) * rounding
    return pa.array(ticks, pa.timestamp(unit), mask=is_missing)
