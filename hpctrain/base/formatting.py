"""Number formatting: short text with units."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime

_SECONDS = {"s": 1.0, "ms": 1e-3, "µs": 1e-6}
_DECIMAL = {"PB": 1e15, "TB": 1e12, "GB": 1e9, "MB": 1e6, "kB": 1e3}
_BINARY = {"GiB": 2**30, "MiB": 2**20, "KiB": 2**10}
_PREFIXES = {"E": 1e18, "P": 1e15, "T": 1e12, "G": 1e9, "M": 1e6, "k": 1e3, "": 1.0, "m": 1e-3, "µ": 1e-6}
FEWEST_NODE_HOURS = 0.01
"""Smaller values are shown in node-seconds."""


def number(value: float) -> str:
    """Three digits, and all digits of whole numbers: "15,424", "3.10", "0.0123"."""
    if not value:
        return "0"
    return f"{value:,.0f}" if abs(value) >= 99.95 else f"{value:#.3g}"


def round_number(value: float) -> str:
    """A round number, as in the label of a tick: "5,000", "0.5"."""
    return f"{value:,g}"


def count(how_many: int, noun: str) -> str:
    """A number with its noun: "1 rank", "1,024 ranks"."""
    return f"{how_many:,} {noun}{'' if how_many == 1 else 's'}"


def percent(share: float, decimals: int | None = None) -> str:
    """A share of 1 in percent, by default whole, and with one decimal below 10%: "83%", "4.2%"."""
    if decimals is None:
        decimals = 0 if abs(share) >= 0.0995 else 1
    return f"{share:.{decimals}%}"


def loss(value: float) -> str:
    """Four decimals, or an exponent where those would be zeros: "0.0812", "3.10e-07", "nan"."""
    return f"{value:.4f}" if 1e-3 <= abs(value) < 1e4 or value == 0 else f"{value:.2e}"


def rate(per_second: float) -> str:
    """Samples per second: "1,934", below ten "3.4"."""
    return f"{per_second:,.0f}" if per_second >= 10 else f"{per_second:.1f}"


def size(num_bytes: float) -> str:
    """Bytes in decimal units: "412 MB", "3.14 GB"."""
    unit = next((unit for unit, factor in _DECIMAL.items() if num_bytes >= 0.9995 * factor), "")
    return f"{num_bytes / _DECIMAL[unit]:.3g} {unit}" if unit else f"{num_bytes:.0f} bytes"


def binary_size(num_bytes: float) -> str:
    """Bytes in binary units: "640 B", "1.5 KiB", "16 MiB"."""
    unit = next((unit for unit, factor in _BINARY.items() if num_bytes >= factor), "B")
    return f"{num_bytes / _BINARY.get(unit, 1):.4g} {unit}"


def _with_prefix(value: float, unit: str) -> str:
    prefix = next((prefix for prefix, factor in _PREFIXES.items() if value >= 0.9995 * factor), "µ")
    return f"{number(value / _PREFIXES[prefix])} {prefix}{unit}"


def flops(per_second: float) -> str:
    """E.g. "1.23 TFLOP/s"."""
    return _with_prefix(per_second, "FLOP/s")


def energy(joules: float) -> str:
    """Large ones as centres ask for them: "12.3 kJ", "1,204 kWh"."""
    return f"{number(joules / 3.6e6)} kWh" if joules >= 3.6e5 else _with_prefix(joules, "J")


def duration(seconds: float) -> str:
    """A time to wait: "340 ms", "4.2 s", "5 min 12 s", "2 h 03 min"."""
    if seconds < 1:
        return f"{seconds * 1e3:.3g} ms"
    if seconds < 99.95:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest:02d} s"
    return f"{minutes // 60:,} h {minutes % 60:02d} min"


def seconds(value: float, write: Callable[[float], str] = number) -> str:
    """A measured time, by default to three digits: "1.23 s", "12.3 ms", "850 µs"."""
    unit = next((unit for unit, factor in _SECONDS.items() if value >= 0.9995 * factor), "µs")
    return f"{write(value / _SECONDS[unit])} {unit}"


def hours(value: float) -> str:
    """A measured time in seconds, long ones in hours: "3.25 hours", "12.3 ms"."""
    return f"{number(value / 3600)} hours" if value >= 3600 else seconds(value)


def node_hours(value: float, of: str = "node") -> str:
    """Node-hours, few of them in node-seconds: "1,204 node-hours", "15.1 node-seconds"."""
    if value < FEWEST_NODE_HOURS:
        return f"{number(3600 * value)} {of}-seconds"
    return f"{number(value)} {of}-hours"


def interval(value: float, low: float, high: float, write: Callable[[float], str]) -> str:
    """A number and its interval, the unit written once if all three have the same: "12.3 ms (12.1 to 12.9)"."""
    text, least, most = (write(each) for each in (value, low, high))
    if text == least == most:
        return text
    (_, _, unit), (short, _, least_unit), (long, _, most_unit) = (each.partition(" ") for each in (text, least, most))
    if unit == least_unit == most_unit:
        return f"{text} ({short} to {long})"
    return f"{text} ({least} to {most})"


def period(began: str, ended: str) -> str:
    """Two times of ISO 8601 as "21 November 2026, 14:02 to 14:31 UTC"; other text is returned unchanged."""
    try:
        first, last = datetime.fromisoformat(began), datetime.fromisoformat(ended)
    except ValueError:
        return " to ".join(filter(None, [began, ended]))
    day, until = f"{first.day} {first:%B %Y}", f"{last.day} {last:%B %Y}, "
    return f"{day}, {first:%H:%M} to {until if first.date() != last.date() else ''}{last:%H:%M %Z}".rstrip()


def listed(items: Sequence[str]) -> str:
    """A list as in a sentence: "a, b and c"."""
    return " and ".join(filter(None, [", ".join(items[:-1]), *items[-1:]]))


def names_in(text: str) -> list[str]:
    """The distinct names in a text such as `a, b` or `["a", "b"]`."""
    names = (name.strip(" \"'") for name in text.removeprefix("[").removesuffix("]").split(","))
    return [*dict.fromkeys(filter(None, names))]


def columns(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Lines of a table, indented: the first column to the left, the others to the right."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for first, *others in rows:
        cells = (cell.rjust(width) for cell, width in zip(others, widths[1:], strict=True))
        yield "  ".join(["  " + first.ljust(widths[0]), *cells]).rstrip()
