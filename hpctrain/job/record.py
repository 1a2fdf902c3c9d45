"""The record of a run's settings, job.json: how it is written, and how that of any release is read.

format    version of this layout; releases up to ef529ebf wrote none
origin    working_directory  that relative paths start from
          parallel           with parallel.strategy=auto, the settings of that section before the choice
          words              free options as they were on the command line: see `option_words.py`
          script             with `hpctrain.Run`, its file and arguments; the sections are then only those of a run
run, data, ...               every setting, by section
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import Any

from hpctrain.base.url import without_credentials
from hpctrain.errors import DataError, SettingsError
from hpctrain.job.describe import by_full_name, sections
from hpctrain.job.limits import too_large_to_show
from hpctrain.job.option_words import FREE_OPTIONS, table_of
from hpctrain.job.settings import Job
from hpctrain.security.access import Access

FORMAT = 1


@dataclass(frozen=True)
class JobRecord:
    """The content of a job.json.

    Attributes:
        path: the file.
        settings: values by "section.key", not validated, with the meaning that they have today.
        before_choice: with parallel.strategy=auto, the settings of section `parallel` that the user gave; else empty.
        working_directory: of the run; empty if it is not recorded.
        is_of_first_release: whether 3835b1a wrote it, which read data by other rules: see `data/first_release.py`.
        script: the file and arguments of a script with `hpctrain.Run`; empty for a job.
        words: see `option_words.py`.
    """

    path: Path
    settings: Mapping[str, Any]
    before_choice: Mapping[str, Any] = field(default_factory=dict)
    working_directory: str = ""
    is_of_first_release: bool = False
    script: Sequence[str] = ()
    words: Mapping[str, str] = field(default_factory=dict)

    @property
    def access(self) -> Access:
        """To copies of the run. Where its group is not one of this user's, as on another site, they are private."""
        access = Access(bool(self.settings.get("run.private")), str(self.settings.get("run.group", "")))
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


def record_content(job: Job, asked: Job) -> dict[str, Any]:
    """The content of job.json for a run; `asked` is the job before any automatic choice."""
    origin: dict[str, Any] = {"working_directory": str(Path.cwd())}
    if asked.parallel.strategy == "auto":
        origin["parallel"] = asked.parallel.model_dump(exclude_unset=True)
    words = job.task.words() | job.model.words()
    for prefix, options in zip(FREE_OPTIONS, (job.task.options, job.model.options), strict=True):
        words |= {prefix + key: str(value) for key, value in options.items() if value in (inf, -inf)}
    if words:
        origin["words"] = words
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
    version = content.pop("format", None)
    if version not in (None, FORMAT):
        raise SettingsError(
            f"{path} has format {version!r}, but this version of hpctrain reads format {FORMAT}: install a newer one"
        )
    origin = content.pop("origin", {})
    if not all(isinstance(table, dict) for table in (origin, *content.values())) or not isinstance(
        asked := origin.get("parallel", {}), dict
    ):
        raise DataError(f"{path} is damaged: it must contain the sections {', '.join(sections())}")
    settings = by_full_name(content)
    words = _words_in(origin)
    _restore_infinities(content, words)
    is_first = version is None and "data.source" in settings and "data.header" not in settings
    is_early_mixed = settings.get("training.precision", "full") != "full" and "training.channels_last" not in settings
    return JobRecord(
        path,
        {
            **_when_lacking(settings),
            **settings,
            **(_compressing_by_rank(settings) if is_first or is_early_mixed else {}),
        },
        {f"parallel.{key}": value for key, value in asked.items()},
        str(origin.get("working_directory", "")),
        is_first,
        [*map(str, script)] if isinstance(script := origin.get("script"), list) else (),
        words,
    )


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


def _when_lacking(settings: Mapping[str, Any]) -> dict[str, Any]:
    """For records that lack a setting, the value that gives their behaviour, if the default does not.

    A new setting needs a line here unless its default leaves the results of earlier jobs unchanged.
    """
    loss = settings.get("training.loss")
    is_autoencoder = settings.get("model.kind") == "autoencoder" and not settings.get("model.factory")
    values: dict[str, Any] = {"run.kernels": "torch"}
    if loss == "reconstruction" or (is_autoencoder and loss == "auto"):
        values["data.labelled"] = True
    if "data.source" in settings:
        values["data.order"] = "sorted"
    if settings.get("data.order") == "chunks":
        values["data.chunk_order"] = "lanes"
    if "training.epochs" in settings:
        values["training.channels_last"] = False
        values["training.dropout_masks"] = "by_sample"
    if settings.get("task.kind") == "causal_lm":
        values["training.levers"] = []
    if settings.get("task.kind"):
        values["data.legacy_records"] = True
    if settings.get("data.source") == "csv" and not settings.get("task.kind"):
        values["data.missing_marks"] = "everywhere"
    if settings.get("data.source") in ("csv", "images") or settings.get("data.mix"):
        values["data.legacy_files"] = True
    if settings.get("data.source") in ("csv", "images", "fields"):
        values["data.legacy_reading"] = True
    if settings.get("data.source") in ("csv", "parquet") and not settings.get("task.kind"):
        values["data.legacy_partition"] = True
    if settings.get("data.split") == "time":
        values["data.digits_as_dates"] = False
    if settings.get("data.source") == "hdf5":
        values["data.netcdf"] = "packing" if "data.header" in settings else "none"
    if settings.get("data.source") in ("hdf5", "fields"):
        values["data.legacy_netcdf"] = True
    if settings.get("checkpoint.every_steps") == settings.get("checkpoint.every_minutes") == 0:
        values["checkpoint.automatic"] = False
    if "data.source" in settings and (settings.get("privacy.noise") or settings.get("privacy.epsilon")):
        values["privacy.public_holdout"] = True
    return values


def _compressing_by_rank(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Today's values for recorded ones that meant something else in 3835b1a, and in 16 bits up to ef529ebf."""
    names = ("strategy", "gradient_sync", "shard")
    compresses = settings.get("parallel.compression", "none") != "none"
    if compresses and [settings.get(f"parallel.{key}") for key in names] == ["all_reduce", "auto", "none"]:
        return {"parallel.gradient_sync": "replicated"}  # each rank compressed its own gradients, not each node
    return {}
