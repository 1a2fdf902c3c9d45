"""The settings of a run as flat tables, in which runs are compared."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from math import isfinite
from typing import Any

from hpctrain.base.url import without_credentials
from hpctrain.job.describe import written

Values = dict[str, Any]
"""Numbers and texts, by names such as "task.options.width"."""

_OPERATIONAL = ("run", "checkpoint", "comm", "data.workers", "data.prefetch", "data.cache_dir")
_EXCEPTIONS = ("run.seed", "checkpoint.keep_best", "checkpoint.best_mode")


def flatten(tables: Mapping[str, Any], prefix: str = "") -> Values:
    """Nested tables get dotted names. Lists and booleans become text, and URLs lose their credentials."""
    values: Values = {}
    for key, value in tables.items():
        if isinstance(value, dict):
            values |= flatten(value, f"{prefix}{key}.")
        elif type(value) in (int, float) and abs(value) < float("inf"):
            values[prefix + key] = value
        else:
            values[prefix + key] = without_credentials(value if isinstance(value, str) else written(value))
    return values


def number_or_text(argument: str) -> int | float | str:
    """The number, if it prints as this argument of a script: in a CSV file the text "-1" would need an apostrophe."""
    for kind in (int, float):
        with suppress(ValueError):
            if str(kind(argument)) == argument and isfinite(float(argument)):
                return kind(argument)
    return argument


def is_among(name: str, keys: Iterable[str]) -> bool:
    """Whether the setting is one of `keys`, or lies in a table that is."""
    return any(name == key or name.startswith(f"{key}.") for key in keys)


def changes_results(name: str) -> bool:
    """False for settings that only say where a run is, and how it saves, reports and communicates."""
    return name in _EXCEPTIONS or not is_among(name, _OPERATIONAL)


def describe(values: Values) -> str:
    """The values as on a command line."""
    return " ".join(f"{name}={value}" for name, value in values.items())
