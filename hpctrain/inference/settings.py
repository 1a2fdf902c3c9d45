"""The job with which a trained model is used: the recorded model and data, without what only training needs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from hpctrain.base.url import without_credentials
from hpctrain.errors import SettingsError
from hpctrain.job.composition import check_composition
from hpctrain.job.inherit import inherit
from hpctrain.job.load import job_of
from hpctrain.job.pretrained import ENDINGS
from hpctrain.job.problem import settings_error
from hpctrain.job.record import JobRecord
from hpctrain.job.settings import Job
from hpctrain.job.source import JobSource
from hpctrain.launch.environment import compat_settings, given_settings

# The settings that are taken from the record, and those that a user may give, by section. "*" stands for all.
_RECORDED = {
    "data": "*",
    "model": "*",
    "task": "*",
    "run": "name seed compat checks kernels",
    "checkpoint": "canary",
    "training": "dtype loss label_smoothing class_weights precision channels_last metrics positive_class ignored_label",
}
_CHANGEABLE = {
    "data": "source target text missing header delimiter decimal encoding skip_lines max_tokens packing cache_dir "
    "missing_marks unseen_categories workers prefetch retries timeout_seconds changed series netcdf decoded_copy "
    "other_regions dimensions",
    "model": "engine factory pretrained",
    "task": "factory options",
    "run": "device threads compat checks kernels",
    "checkpoint": "canary",
    "training": "precision compile metrics positive_class ignored_label",
    "parallel": "data tensor pipeline domain experts shard shard_group order cut sequence_parallel",
    "comm": "*",
}
_OF_BATCH_JOB = ("run.dir=", "run.name=", "run.private=", "run.group=")

# These may change between the starts of one prediction, because they affect its rounding at most.
_OF_ONE_START = (
    "parallel.",
    "comm.",
    "run.",
    "checkpoint.canary",
    "training.compile",
    "model.engine",
    "data.workers",
    "data.prefetch",
    "data.retries",
    "data.timeout_seconds",
    "data.cache_dir",
    "data.decoded_copy",
    "data.changed",
    "data.other_regions",
    "data.unseen_categories",  # the samples before a refusal had none
    "data.missing=",  # see `PredictionFolder.check`; not data.missing_marks
)


def _is_in(name: str, table: dict[str, str]) -> bool:
    section, key = [*name.split("."), ""][:2]
    return table.get(section) == "*" or key in table.get(section, "").split()


def all_settings(settings: Sequence[str]) -> list[str]:
    """Add the settings that `submit` or `supervise` were given, except those that describe the batch job itself."""
    return [*settings, *(setting for setting in given_settings() if not setting.startswith(_OF_BATCH_JOB))]


def result_options(settings: Sequence[str]) -> list[str]:
    """Those of the settings that decide the predictions."""
    return sorted(without_credentials(text) for text in settings if not text.startswith(_OF_ONE_START))


def given_job(settings: Sequence[str]) -> Job:
    """Check the settings of a command line by themselves. Raises SettingsError."""
    for setting in settings:
        name = setting.partition("=")[0].strip()
        if "=" not in setting:
            raise SettingsError(f'"{setting}" is not section.key=value: name one run, and new data with --data')
        if not _is_in(name, _CHANGEABLE):
            allowed = ", ".join(f"{section}.{key}" for section, keys in _CHANGEABLE.items() for key in keys.split())
            raise SettingsError(f"{name} cannot be set for a trained model, but --data, --batch-size and {allowed}")
    of_ranks = [setting for setting in settings if setting.startswith(("run.", "comm."))]
    return job_of(JobSource(None, of_ranks, is_empty=True), is_complete=False)


def restored_job(record: JobRecord, settings: Sequence[str], path: str) -> Job:
    """Return the job of a record on plain replicas, unless `settings` name a mesh. `path`: of new data, if any."""
    recorded = {name: value for name, value in record.settings.items() if _is_in(name, _RECORDED)}
    if recorded.get("task.kind") and recorded.get("data.source") in (*ENDINGS, "stdlib") and path:
        endings = {*Path(path.lower()).suffixes}
        trained = recorded["data.source"].replace("stdlib", "text")
        recorded["data.source"] = next((source for source in ENDINGS if endings & {*ENDINGS[source]}), trained)
    if path:
        recorded.pop("data.legacy_records", None)
    if recorded.get("checkpoint.canary"):  # the default, unless HPCTRAIN_COMPAT changes that
        del recorded["checkpoint.canary"]
    recorded.pop("data.drop_last", None)  # new data may be fewer than a batch
    recorded.pop("data.partition", None)  # it belongs to the mesh of training
    given = JobSource(None, [*compat_settings(), *settings], is_empty=True)
    source = inherit(given, replace(record, settings=recorded, before_choice={}))
    job = job_of(source, is_complete=False)
    if problems := [problem.text for problem in check_composition(job)]:
        raise settings_error(problems)
    if job.has_task and job.data.missing != "refuse":
        raise SettingsError("data.missing is for tables and arrays, but this run has a task: omit it")
    if template := recorded.get("data.chat_template"):  # `inherit` drops it for plain text, whose lines may be prompts
        job = job.model_copy(update={"data": job.data.model_copy(update={"chat_template": template})})
    access = {"private": record.access.private, "group": record.access.group}
    return job.model_copy(update={"run": job.run.model_copy(update=access)})
