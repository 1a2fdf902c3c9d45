"""The record of a run's settings, job.json: how it is written and read.

format    version of this layout: see `migrations/job.py`
origin    working_directory  that relative paths start from
          parallel           with parallel.strategy=auto, the settings of that section before the choice
          words              free options as they were on the command line: see `option_words.py`
          job_file           its relative path, and the settings that it gave and no override replaced
          script             with `hpctrain.Run`, its file and arguments; the sections are then only those of a run
          seal               of an encrypted run: see `security/record_seal.py`
run, data, ...               every setting, by section
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from hpctrain.base.url import without_credentials
from hpctrain.errors import DataError, SettingsError
from hpctrain.job.describe import by_full_name, sections
from hpctrain.job.limits import too_large_to_show
from hpctrain.job.option_words import FREE_OPTIONS, table_of
from hpctrain.job.settings import Job
from hpctrain.migrations.job import FORMAT, READ_FORMATS, migrated
from hpctrain.security.access import Access


class FileSettings(NamedTuple):
    """The relative path of a job file, and the settings by "section.key" whose values came from it."""

    name: str = ""
    settings: Sequence[str] = ()


@dataclass(frozen=True)
class JobRecord:
    """The content of a job.json.

    Attributes:
        path: the file.
        settings: values by "section.key", not validated, with the meaning that they have today.
        before_choice: with parallel.strategy=auto, the settings of section `parallel` that the user gave; else empty.
        working_directory: of the run; empty if it is not recorded.
        is_of_first_release: whether its data were read by the rules in `data/first_release.py`.
        script: the file and arguments of a script with `hpctrain.Run`; empty for a job.
        words: see `option_words.py`.
        job_file: the settings that came from one.
        guessed: the settings whose value an earlier release has guessed, so that any value matches the record.
        differences: notes on what the run now does differently, by the name of each setting that it has lost.
    """

    path: Path
    settings: Mapping[str, Any]
    before_choice: Mapping[str, Any] = field(default_factory=dict)
    working_directory: str = ""
    is_of_first_release: bool = False
    script: Sequence[str] = ()
    words: Mapping[str, str] = field(default_factory=dict)
    differences: Mapping[str, str] = field(default_factory=dict)
    job_file: FileSettings = field(default_factory=FileSettings)
    guessed: Sequence[str] = ()

    @property
    def access(self) -> Access:
        """To copies of the run. Where its group is not one of this user's, as on another site, they are private."""
        access = Access(self.settings.get("run.private") is True, str(self.settings.get("run.group", "")))
        try:
            _ = access.gid
        except SettingsError:
            return Access(private=True)
        return access

    def job(self) -> Job:
        """The settings as a job, without a check that its files exist. Raises DataError."""
        tables: dict[str, dict[str, Any]] = {}
        for name, value in self.settings.items():
            section, _, key = name.partition(".")
            tables.setdefault(section, {})[key] = value
        try:
            return Job.model_validate(tables).with_words(self.words)
        except ValueError as error:
            raise DataError(f"{self.path} is damaged: {' '.join(str(error).split()[:20])}") from None


def record_content(job: Job, asked: Job, job_file: FileSettings | None = None) -> dict[str, Any]:
    """The content of job.json for a run; `asked` is the job before any automatic choice."""
    origin: dict[str, Any] = {"working_directory": str(Path.cwd())}
    if asked.parallel.strategy == "auto":
        origin["parallel"] = asked.parallel.model_dump(exclude_unset=True)
    words = job.task.words() | job.model.words() | job.optimizer.words()
    for prefix, options in zip(FREE_OPTIONS, (job.task.options, job.model.options, job.optimizer.options), strict=True):
        words |= {prefix + key: str(value) for key, value in options.items() if value in (inf, -inf)}
    if words:
        origin["words"] = words
    if job_file and job_file.settings:
        origin["job_file"] = job_file._asdict()
    return {"format": FORMAT, "origin": origin, **job.model_dump()}


def script_record(tables: Mapping[str, Any], command: Sequence[str]) -> dict[str, Any]:
    """The content of job.json for a script, with these settings by section."""
    origin = {"working_directory": str(Path.cwd()), "script": [*map(without_credentials, command)]}
    return {"format": FORMAT, "origin": origin, **tables}


def read_record(path: Path, text: str = "") -> JobRecord:
    """Raises DataError if the file cannot be read or is damaged, and SettingsError if it has a newer format.

    `text`: stands for the content of the file.
    """
    try:
        content = json.loads(text or path.read_bytes())
    except OSError as error:
        raise DataError(f"{path} cannot be read: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise DataError(f"{path} cannot be read: it is not JSON ({error})") from None
    if not isinstance(content, dict):
        raise DataError(f"{path} is damaged: it contains no sections with settings")
    if problem := too_large_to_show(content):
        raise DataError(f"{path} is damaged: {problem}")
    if (version := content.get("format")) not in READ_FORMATS:
        raise SettingsError(
            f"{path} has format {version!r}, but this version of hpctrain reads format {FORMAT}: install a newer one"
        )
    tables = [table for name, table in content.items() if name != "format"]
    if not all(isinstance(table, dict) for table in tables) or not all(
        isinstance(content.get("origin", {}).get(name, {}), dict) for name in ("parallel", "differences")
    ):
        raise DataError(f"{path} is damaged: it must contain the sections {', '.join(sections())}")
    content = migrated(content)
    del content["format"]
    origin = content.pop("origin", {})
    words = _words_in(origin)
    _restore_infinities(content, words)
    return JobRecord(
        path,
        by_full_name(content),
        {f"parallel.{key}": value for key, value in origin.get("parallel", {}).items()},
        str(origin.get("working_directory", "")),
        bool(origin.get("is_of_first_release")),
        [*map(str, script)] if isinstance(script := origin.get("script"), list) else (),
        words,
        origin.get("differences", {}),
        _job_file_in(origin),
        [*map(str, guessed)] if isinstance(guessed := origin.get("guessed"), list) else (),
    )


def _job_file_in(origin: Mapping[str, Any]) -> FileSettings:
    match origin.get("job_file"):
        case {"name": str(name), "settings": list(settings)}:
            return FileSettings(name, [*map(str, settings)])
    return FileSettings()


def _words_in(origin: Mapping[str, Any]) -> dict[str, str]:
    words = origin.get("words")
    if not isinstance(words, dict):
        return {}
    return {name: str(word) for name, word in words.items() if name.startswith(FREE_OPTIONS)}


def _restore_infinities(content: dict[str, Any], words: Mapping[str, str]) -> None:
    """JSON has null in their place."""
    for name, word in words.items():
        path = name.split(".")
        if word.lstrip("+-") == "inf" and (table := table_of(content, path)) and table[path[-1]] is None:
            table[path[-1]] = -inf if word.startswith("-") else inf
