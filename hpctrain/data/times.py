"""Orders a column of times: numbers, or dates as people write them.

One notation must fit the whole column. A parser that guesses for each cell would read 01/02 and 13/02 differently.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime, time
from decimal import Decimal
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.data.order import Indices
from hpctrain.data.sources.csv_numbers import NumberFormat
from hpctrain.data.targets import as_label, is_number
from hpctrain.errors import DataError

if TYPE_CHECKING:
    from hpctrain.job.settings import Data

_DATES = (
    *("%Y %m %d", "%d %m %Y", "%m %d %Y", "%y %m %d", "%d %m %y", "%m %d %y", "%Y %m", "%m %Y"),
    *("%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y", "%d %b %y", "%b %Y", "%B %Y"),
)
_CLOCKS = ("%H:%M:%S", "%H:%M", "%H:%M:%S.%f", "%I:%M:%S%p", "%I:%M%p")
_MONTH_AND_YEAR = re.compile(r"(0?[1-9]|1[0-2])\.(19|20)\d\d")  # which also looks like a number
_YEAR = r"(?P<year>(?:19|20)\d\d)"
_MONTH, _DAY = r"(?P<month>0[1-9]|1[0-2])", r"(?P<day>0[1-9]|[12]\d|3[01])"
_SHORT_MONTH, _SHORT_DAY = r"(?P<month>1[0-2]|0?[1-9])", r"(?P<day>[12]\d|3[01]|0?[1-9])"
_DIGIT_DATES = (  # the first group that fits is taken; its patterns must agree
    (_YEAR + r"(?P<month>5[0-3]|[0-4]?\d)",),  # or a week, or a quarter
    (_YEAR + _MONTH + _DAY,),
    (_SHORT_MONTH + _YEAR,),
    (_SHORT_DAY + _MONTH + _YEAR, _SHORT_MONTH + _DAY + _YEAR),  # a number has lost its leading zero
    (_YEAR + _SHORT_MONTH + _SHORT_DAY, _YEAR + r"(?P<month>0?[1-9]|1[0-2])" + _SHORT_DAY),  # 2022111 has two readings
)
_ADVICE = 'set data.time_format, e.g. to "%d/%m/%Y"'
_strptime = lru_cache(4096)(datetime.strptime)


def time_order(words: Sequence[str], settings: Data) -> Indices:
    """For each word, the number of distinct earlier times. Raises DataError."""
    column = f'data.split_column "{settings.split_column}"'
    orders = []
    most_read = 0
    for parse in _notations(words, settings):
        times = []
        with suppress(ValueError, ArithmeticError, re.error):
            for word in words:
                times.append(parse(word))
        most_read = max(most_read, len(times))
        if len(times) == len(words):
            if len({getattr(moment, "tzinfo", None) is None for moment in times}) > 1:
                raise DataError(f"{column} has times with and without a time zone: give all of them one, or none")
            orders.append(np.unique(np.array(times, object), return_inverse=True)[1])
            if parse is _iso:  # it has no second reading, and the other parsers are slow
                break
    if not orders:
        expected = f'in the format "{settings.time_format}"' if settings.time_format else "in a notation that fits all"
        raise DataError(f'{column} has "{words[most_read]:.60}", which is no time {expected}: correct it, or {_ADVICE}')
    for order in orders[1:]:
        if (differs := order != orders[0]).any():
            raise DataError(
                f'{column} has dates such as "{words[int(differs.argmax())]}", whose day is ambiguous: {_ADVICE}'
            )
    return orders[0]


def _notations(words: Sequence[str], settings: Data) -> list[Callable[[str], Any]]:
    """The parsers to try. Each raises ValueError for a word in another notation."""
    if settings.time_format:
        has_lost_zeros = settings.time_format in ("%d%m%Y", "%m%d%Y") and all(len(word) >= 7 for word in words)
        width = 8 if has_lost_zeros and settings.digits_as_dates else 0
        return [lambda word: datetime.strptime(word.zfill(width), settings.time_format)]
    if settings.digits_as_dates:
        for patterns in _DIGIT_DATES:
            fitting = [pattern for pattern in patterns if all(re.fullmatch(pattern, as_label(word)) for word in words)]
            if fitting:
                return [partial(_digit_date, pattern) for pattern in fitting]
    dates = [partial(_date, pattern) for pattern in _DATES]
    if all(map(_MONTH_AND_YEAR.fullmatch, words)):
        return [*dates]
    numbers = NumberFormat(settings.decimal, is_grouped=True) if settings.decimal else NumberFormat.shown_by(words)
    return [partial(_number, numbers or NumberFormat()), _iso, _clock, *dates]


def _number(numbers: NumberFormat, word: str) -> Decimal:
    plain = numbers.plain(word)
    if not is_number(plain) or not Decimal(plain).is_finite():
        raise ValueError(word)
    return Decimal(plain)  # float64 would round nanoseconds since 1970


def _digit_date(pattern: str, word: str) -> int:
    """A number that ascends with the date."""
    found = re.fullmatch(pattern, as_label(word))
    assert found
    return 10_000 * int(found["year"]) + 100 * int(found["month"]) + int(found.groupdict().get("day", 0))


def _iso(word: str) -> datetime:
    if is_number(word):  # Python would read some long numbers as a date with a time
        raise ValueError(word)
    return datetime.fromisoformat(word.replace(" UTC", "Z"))


def _date(pattern: str, word: str) -> datetime:
    date, *clock = re.split(r"[ T](?=\d\d?:\d\d)", word, maxsplit=1)
    day = _strptime(re.sub(r"[-/.,\s]+", " ", date).strip(), pattern)
    return datetime.combine(day, _clock(clock[0])) if clock else day


def _clock(word: str) -> time:
    for pattern in _CLOCKS:
        with suppress(ValueError):
            return _strptime("".join(word.split()), pattern).time()
    raise ValueError(word)
