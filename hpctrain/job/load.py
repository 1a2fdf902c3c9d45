"""Creates a validated job from a job file and overrides: all errors are found at once and explained."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, TypeVar, get_args, get_origin

from pydantic import ValidationError
from pydantic.fields import FieldInfo

from hpctrain.job.check import check
from hpctrain.job.describe import (
    expected,
    listed_fields,
    nearest,
    nearest_setting,
    sections,
    setting_facts,
    written,
)
from hpctrain.job.limits import past_limit
from hpctrain.job.problem import Problem, settings_error
from hpctrain.job.sections.section import Section, Words
from hpctrain.job.settings import Job, Parallel
from hpctrain.job.source import JobSource, Tables
from hpctrain.migrations.job import is_removed

S = TypeVar("S", bound=Section)


def load_job(path: str | Path | None = None, overrides: Sequence[str] = ()) -> Job:
    """Read a job file, apply overrides, and check all settings.

    It trains nothing, and any process may call it alone. Relative paths in a job are relative to the working directory.

    Args:
        path: a job file in TOML. Default: the job digits_cnn, which comes with the package.
        overrides: texts of the form "section.key=value", which take precedence over the file.

    Returns:
        A `Job` with every setting.

    Raises:
        SettingsError: if settings are wrong. One message lists them all, each with its place, its value and what is
            allowed. For an unknown name, it suggests the most similar name.

    Example:
        job = hpctrain.load_job("job.toml", ["optimizer.lr=0.01"])
        print(job.optimizer.lr, job.training.epochs)
    """
    return job_of(JobSource(None if path is None else Path(path), overrides))


def job_of(source: JobSource, *, is_complete: bool = True) -> Job:
    """The job of a source; see `load_job`. If it is not complete, each setting is only checked by itself."""
    job, problems = validate(source, is_complete=is_complete)
    if problems or source.unreadable:
        lines = [f"{source.place(*problem.keys)}: {problem.text}" for problem in problems]
        raise settings_error([*source.unreadable, *lines])
    return job


def validate(source: JobSource, *, is_complete: bool = True) -> tuple[Job, list[Problem]]:
    """The job of a source, with defaults instead of invalid values, and all its problems."""
    problems = list(_unknown(source.tables))
    known = {
        section: {key: value for key, value in _table(source.tables, section).items() if key in kind.model_fields}
        for section, kind in sections().items()
    }
    known["run"].setdefault("name", name_from(source.stem))
    values: dict[str, Section] = {}
    for section, kind in sections().items():
        values[section], wrong = _validate(section, kind, known[section])
        problems += wrong
    job = Job.model_validate(values).with_words(source.words)
    if job.checkpoint.is_encrypted or job.privacy.is_on:
        job = job.model_copy(update={"run": job.run.model_copy(update={"private": True})})
    blamed = {key for problem in problems for key in problem.keys}
    if is_complete:
        problems += [problem for problem in check(job) if not blamed & set(problem.keys)]
    return job, problems


def load_parallel(values: dict[str, Any]) -> Parallel:
    """`load_section` for the section `parallel`."""
    return load_section(Parallel, values)


def load_section(kind: type[S], values: dict[str, Any]) -> S:
    """One section, given from Python. Raises SettingsError; its combination with other settings is not checked."""
    name = next(name for name, other in sections().items() if other is kind)
    section, wrong = _validate(name, kind, {key: value for key, value in values.items() if key in kind.model_fields})
    if problems := [*_unknown({name: values}), *wrong]:
        raise settings_error([problem.text for problem in problems])
    return section


def _unknown(tables: Tables) -> Iterator[Problem]:
    """Unknown sections and keys."""
    for section, table in tables.items():
        if section not in sections():
            yield Problem((section,), _no_section(section, table))
        elif not isinstance(table, dict):
            text = f"[{section}] is a section that holds settings, and is set to {written(table)}"
            yield Problem((section,), text)
        else:
            for key in table:
                if key not in sections()[section].model_fields:
                    yield Problem((f"{section}.{key}",), _no_setting(section, key))


def _no_section(section: str, table: Any) -> str:
    names = ", ".join(f"[{name}]" for name in sections())
    if not isinstance(table, dict):
        meant = nearest_setting("", section)
        return f"{section} is not in a section{_did_you_mean(meant)}; sections: {names}"
    meant = nearest(section, list(sections()))
    return f"unknown section [{section}]{_did_you_mean(f'[{meant}]' if meant else None)}; sections: {names}"


def _no_setting(section: str, key: str) -> str:
    if is_removed(f"{section}.{key}"):
        return f"unknown setting {section}.{key}: it has been removed, and CHANGELOG.md says what to do instead"
    names = ", ".join(listed_fields(section))
    meant = nearest_setting(section, key)
    return f"unknown setting {section}.{key}{_did_you_mean(meant)}; settings of [{section}]: {names}"


def _did_you_mean(name: str | None) -> str:
    return f" (did you mean {name}?)" if name else ""


def _table(tables: Tables, section: str) -> dict[str, Any]:
    table = tables.get(section)
    return table if isinstance(table, dict) else {}


def _validate(section: str, kind: type[S], table: dict[str, Any]) -> tuple[S, list[Problem]]:
    """The section, with defaults instead of invalid values, and a problem for each of those."""
    problems = []
    table = dict(table)
    for key, value in [*table.items()]:
        name = f"{section}.{key}"
        if text := past_limit(name, value, setting_facts()[name]):
            problems.append(Problem((name,), text))
            del table[key]
    try:
        return kind.model_validate(table, strict=True), problems
    except ValidationError as error:
        wrong = dict.fromkeys(str(entry["loc"][0]) for entry in error.errors())
        rest = {key: value for key, value in table.items() if key not in wrong}
        problems += [_bad_value(f"{section}.{key}", table[key], kind.model_fields[key]) for key in wrong]
        return kind.model_validate(rest, strict=True), problems


def _bad_value(name: str, value: Any, field: FieldInfo) -> Problem:
    wants_text = field.annotation is str or get_origin(field.annotation) is Literal
    shown = f"the text {written(value)}" if isinstance(value, str) and not wants_text else written(value)
    choices = [choice for choice in get_args(field.annotation) if isinstance(choice, str)]
    choices += [choice for entry in field.metadata if isinstance(entry, Words) for choice in entry.choices]
    meant = nearest(value, choices) if isinstance(value, str) else None
    if str(value).lower().startswith(("gpu", "cuda")):  # by their letters, "gpu" is nearest to "cpu"
        meant = next((choice for choice in ("cuda", "cupy") if choice in choices), meant)
    if get_origin(field.annotation) is list and not isinstance(value, list | dict):
        meant = f"[{value}]"
    quotes = "; in a shell, put all of it in single quotes" if isinstance(value, str) and value[:1] == "{" else ""
    return Problem((name,), f"{name} is {shown}, but must be {expected(field)}{_did_you_mean(meant)}{quotes}")


def name_from(stem: str) -> str:
    """The job's name, derived from its file name: characters that are not allowed become "-"."""
    return re.sub(r"[^A-Za-z0-9._-]+", "-", stem).strip("._-") or "run"
