"""Formatting of numbers."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpctrain.base import formatting
from hpctrain.study.scaling import Estimate


@pytest.mark.parametrize(
    ("told", "expected"),
    [
        (formatting.percent(0.8349), "83%"),
        (formatting.percent(0.0423), "4.2%"),
        (formatting.percent(0.0996), "10%"),
        (formatting.percent(1.0), "100%"),
        (formatting.number(15424.16), "15,424"),
        (formatting.number(3.14159), "3.14"),
        (formatting.number(3.1), "3.10"),
        (formatting.number(99.96), "100"),
        (formatting.round_number(5000.0), "5,000"),
        (formatting.round_number(0.5), "0.5"),
        (formatting.seconds(1.234), "1.23 s"),
        (formatting.seconds(0.9996), "1.00 s"),
        (formatting.seconds(0.0123), "12.3 ms"),
        (formatting.seconds(0.00085), "850 µs"),
        (formatting.seconds(0.0), "0 µs"),
        (formatting.node_hours(1204.4), "1,204 node-hours"),
        (formatting.node_hours(0.0123), "0.0123 node-hours"),
        (formatting.node_hours(0.0042), "15.1 node-seconds"),
        (formatting.count(1, "rank"), "1 rank"),
        (formatting.count(1024, "rank"), "1,024 ranks"),
        (formatting.listed([]), ""),
        (formatting.listed(["a"]), "a"),
        (formatting.listed(["a", "b", "c"]), "a, b and c"),
    ],
)
def test_numbers(told: str, expected: str) -> None:
    assert told == expected


def test_the_unit_is_told_once_where_all_have_the_same() -> None:
    assert Estimate(0.0123, 0.0121, 0.0129, 5).text(formatting.seconds) == "12.3 ms (12.1 to 12.9)"
    assert Estimate(1.2, 0.9, 1.3, 5).text(formatting.seconds) == "1.20 s (900 ms to 1.30 s)"
    assert Estimate(0.83, 0.81, 0.84, 5).text(formatting.percent) == "83% (81% to 84%)"


def test_a_single_run_has_no_interval() -> None:
    assert Estimate(0.83, 0.83, 0.83, 1).text(formatting.percent) == "83%"


@pytest.mark.parametrize(
    ("began", "ended", "expected"),
    [
        ("2026-11-21T14:02:11+00:00", "2026-11-21T14:31:50+00:00", "21 November 2026, 14:02 to 14:31 UTC"),
        ("2026-11-01T23:00:00", "2026-11-02T01:00:00", "1 November 2026, 23:00 to 2 November 2026, 01:00"),
        ("", "", ""),
    ],
)
def test_when_it_was(began: str, ended: str, expected: str) -> None:
    assert formatting.period(began, ended) == expected


@given(st.floats(1e-6, 1e6))
def test_seconds_keep_three_digits(value: float) -> None:
    told, unit = formatting.seconds(value).split()
    back = float(told.replace(",", "")) * {"s": 1.0, "ms": 1e-3, "µs": 1e-6}[unit]
    assert back == pytest.approx(value, rel=0.0051)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.0, "0 ms"),
        (0.0121, "12.1 ms"),
        (0.34, "340 ms"),
        (4.24, "4.2 s"),
        (99.96, "1 min 40 s"),
        (3599.9, "1 h 00 min"),
        (7380, "2 h 03 min"),
    ],
)
def test_durations(seconds: float, text: str) -> None:
    assert formatting.duration(seconds) == text


def test_other_numbers() -> None:
    assert [formatting.loss(x) for x in (0.0, 0.0812, 3.1e-7, 12345.0, math.nan, math.inf)] == [
        "0.0000", "0.0812", "3.10e-07", "1.23e+04", "nan", "inf",
    ]  # fmt: skip
    assert [formatting.rate(x) for x in (0.0, 3.44, 1934.4)] == ["0.0", "3.4", "1,934"]
    assert [formatting.size(x) for x in (12, 1200, 412e6, 3.14e9)] == ["12 bytes", "1.2 kB", "412 MB", "3.14 GB"]
    assert [formatting.percent(0.1234, 0), formatting.percent(0.9739, 1)] == ["12%", "97.4%"]
    assert [formatting.count(n, "rank") for n in (0, 1, 1438)] == ["0 ranks", "1 rank", "1,438 ranks"]


@pytest.mark.parametrize(
    ("num_bytes", "text"), [(4, "4 B"), (1023, "1023 B"), (1024, "1 KiB"), (82122, "80.2 KiB"), (2**28, "256 MiB")]
)
def test_sizes_in_words(num_bytes: int, text: str) -> None:
    assert formatting.binary_size(num_bytes) == text
