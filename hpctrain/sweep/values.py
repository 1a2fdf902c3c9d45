"""The settings of a run as flat tables, in which runs are compared."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from math import isfinite
from pathlib import Path
from typing import Any

from hpctrain.base.url import without_credentials
from hpctrain.errors import InputError
from hpctrain.job.describe import facts_of, written
from hpctrain.job.record import JobRecord
from hpctrain.job.sections.facts import Effect

Values = dict[str, Any]
"""Numbers and texts, by names such as "task.options.width"."""

PLACEHOLDER = re.compile(r"(?<!\$)\{([\w.-]+)\}")  # ${name} is an interpolation of Hydra

_OPTION = re.compile(r"--?[A-Za-z]")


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


def recorded_settings(record: JobRecord) -> Values:
    """Those of a run, without what parallel.strategy=auto has chosen."""
    settings = flatten(record.settings)
    if not record.script:
        with suppress(InputError):  # an older run lacks the newer settings, and behaved as their defaults do
            settings = flatten(record.job().model_dump())
    if record.before_choice:
        settings = {name: value for name, value in settings.items() if not name.startswith("parallel.")}
        settings |= flatten(record.before_choice)
    return settings


def script_arguments(words: Sequence[str]) -> dict[str, str]:
    """A command line by its options, as far as they can be told without the script's parser."""
    if not words:
        return {}
    values = {"script": [Path(words[0]).name]}
    option = "script arguments"
    for word in words[1:]:
        name, equals, text = word.partition("=")
        if equals and "/" not in name:
            values.setdefault(f"script {name}", []).append(text)
        elif _OPTION.match(word):
            option = f"script {word}"
            values.setdefault(option, [])
        else:
            values.setdefault(option, []).append(word)
    return {name: " ".join(texts) or "true" for name, texts in values.items()}


def fill(words: Sequence[str], texts: Mapping[str, Any]) -> list[str]:
    """The words with these texts for their placeholders."""
    return [PLACEHOLDER.sub(lambda match: str(texts.get(match[1], match[0])), word) for word in words]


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
    """False for settings that only say where a run is, and how it reads, saves, reports and communicates."""
    if name == "data.changed":  # it only answers a refusal, so a repeated sweep must be able to add it
        return False
    if facts := facts_of(name):
        return facts.effect is not Effect.NOTHING
    return not is_among(name, ("run", "checkpoint", "comm"))  # a script's own value, or one of another release


def branched_checkpoint(settings: Values) -> str:
    """The path in run.resume; empty for "no" and "auto", which mean the same in a sweep."""
    resume = str(settings.get("run.resume", ""))
    return "" if resume in ("no", "auto") else resume


def describe(values: Values) -> str:
    """The values as on a command line."""
    return " ".join(f"{name}={value}" for name, value in values.items())
