"""Descriptions of settings: their names, facts, allowed values, and syntax in a job file."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from functools import cache
from typing import Any, Literal, get_args, get_origin

from annotated_types import Ge, Gt, Le, Lt
from pydantic.fields import FieldInfo

from hpctrain.job.sections.facts import Effect, SettingFacts, Trait, declared_facts
from hpctrain.job.sections.section import Section, Words
from hpctrain.job.settings import Job


@cache
def sections() -> Mapping[str, type[Section]]:
    """Every section of a job file, by name."""
    return {name: _section_type(field) for name, field in Job.model_fields.items()}


def by_full_name(tables: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """The values of these sections by "section.key"."""
    return {f"{section}.{key}": value for section, table in tables.items() for key, value in table.items()}


def listed_fields(section: str) -> dict[str, FieldInfo]:
    """The settings of a section that help texts and messages name, by their keys."""
    fields = sections()[section].model_fields
    return {key: field for key, field in fields.items() if Trait.FACT not in setting_facts()[f"{section}.{key}"].traits}


def settings() -> Iterator[tuple[str, str, FieldInfo]]:
    """Every setting that users may give: its section, its key, and its field in pydantic."""
    for section in sections():
        for key, field in listed_fields(section).items():
            yield section, key, field


@cache
def setting_facts() -> Mapping[str, SettingFacts]:
    """The facts of every setting, by "section.key"."""
    fields = by_full_name({section: kind.model_fields for section, kind in sections().items()})
    return {name: declared_facts(name, field) for name, field in fields.items()}


def facts_of(name: str) -> SettingFacts | None:
    """The facts of a setting, also for an entry of its table, such as "task.options.width"; None for other names."""
    return setting_facts().get(".".join(name.split(".")[:2]))


def with_effect(effect: Effect) -> tuple[str, ...]:
    """The names of the settings that have this effect."""
    return tuple(name for name, facts in setting_facts().items() if facts.effect is effect)


def with_trait(trait: Trait) -> tuple[str, ...]:
    """The names of the settings that have this trait."""
    return tuple(name for name, facts in setting_facts().items() if trait in facts.traits)


def expected(field: FieldInfo) -> str:
    """A description of the allowed values, e.g. "a whole number, at least 1" or 'one of "auto", "cpu", "cuda"'."""
    words = [entry.text for entry in field.metadata if isinstance(entry, Words)]
    if words:
        return words[0]
    kind, arguments = get_origin(field.annotation), get_args(field.annotation)
    if kind is Literal:
        return "one of " + ", ".join(map(written, arguments))
    if kind is list:
        if get_origin(arguments[0]) is Literal:
            return "a list of any of " + ", ".join(map(written, get_args(arguments[0])))
        item = FieldInfo.from_annotation(arguments[0])
        bounds = _bounds(item)
        return f"a list of {_PLURALS[item.annotation]}{', each ' if bounds else ''}{bounds}"
    if kind is dict:
        return "a table, e.g. {width = 64}"
    bounds = _bounds(field)
    return f"{_SINGULARS[field.annotation]}{', ' if bounds else ''}{bounds}"


def written(value: Any) -> str:
    """A value in the syntax of a job file: text in quotes, true and false."""
    match value:
        case bool() | str():
            return json.dumps(value, ensure_ascii=False)
        case list():
            return f"[{', '.join(map(written, value))}]"
        case dict():
            entries = (
                f"{key if _BARE_KEY.fullmatch(key) else written(key)} = {written(its)}" for key, its in value.items()
            )
            return f"{{{', '.join(entries)}}}"
        case _:
            return str(value)


def nearest(name: str, names: list[str]) -> str | None:
    """The one of `names` that `name` was probably meant to be."""
    lower = {candidate.lower(): candidate for candidate in names}
    found = get_close_matches(name.lower(), lower, n=1)
    return lower[found[0]] if found else None


def nearest_setting(section: str, key: str) -> str | None:
    """The "section.key" that an unknown setting probably refers to: the same key in another section, or a similar
    one.
    """
    homes: dict[str, list[str]] = {}
    for name, known, _ in settings():
        homes.setdefault(known, []).append(name)
    if len(homes.get(key, [])) == 1:
        return f"{homes[key][0]}.{key}"
    here = nearest(key, [known for known, names in homes.items() if section in names])
    if here:
        return f"{section}.{here}"
    anywhere = nearest(key, list(homes))
    return f"{homes[anywhere][0]}.{anywhere}" if anywhere else None


def _section_type(field: FieldInfo) -> type[Section]:
    assert isinstance(field.annotation, type)
    assert issubclass(field.annotation, Section)
    return field.annotation


def _bounds(field: FieldInfo) -> str:
    """Smallest and largest value allowed, e.g. "at least 0 and below 1"."""
    limits: list[tuple[str, Any]] = []
    for bound in field.metadata:
        match bound:
            case Ge(ge=limit):
                limits.append(("at least", limit))
            case Gt(gt=limit):
                limits.append(("above", limit))
            case Le(le=limit):
                limits.append(("at most", limit))
            case Lt(lt=limit):
                limits.append(("below", limit))
    return " and ".join(f"{word} {int(limit) if limit == int(limit) else limit}" for word, limit in limits)


_BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")  # keys that TOML allows without quotes
_SINGULARS: dict[Any, str] = {bool: "true or false", int: "a whole number", float: "a number", str: "text"}
_PLURALS: dict[Any, str] = {int: "whole numbers", float: "numbers", str: "texts"}
