"""The job with which a trained model is used: the recorded model and data, without what only training needs."""

from __future__ import annotations

from codecs import getincrementaldecoder
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from hpctrain.base.url import without_credentials
from hpctrain.errors import SettingsError
from hpctrain.job.composition import check_composition
from hpctrain.job.describe import facts_of, setting_facts
from hpctrain.job.inherit import inherit
from hpctrain.job.load import job_of
from hpctrain.job.pretrained import ENDINGS
from hpctrain.job.problem import settings_error
from hpctrain.job.record import JobRecord
from hpctrain.job.sections.facts import Effect, Trait
from hpctrain.job.settings import Job
from hpctrain.job.source import JobSource
from hpctrain.launch.environment import given_settings

_OF_BATCH_JOB = ("run.dir=", "run.name=", "run.private=", "run.group=")


def _is_recorded(name: str) -> bool:
    """Whether the setting is taken from the record of the run."""
    if name.startswith(("data.", "model.", "task.")):
        return True
    facts = facts_of(name)
    if facts is None:
        return False
    return facts.effect in (Effect.MODEL, Effect.LOSS, Effect.METRICS) or Trait.RECORDED in facts.traits


def _is_changeable(name: str) -> bool:
    """Whether a user may give the setting."""
    if name.startswith("comm."):
        return True
    facts = facts_of(name)
    if facts is None:
        return False
    return Trait.CHANGEABLE in facts.traits or (name.startswith("data.") and facts.effect is Effect.NOTHING)


def _decides_predictions(name: str) -> bool:
    """False for settings that may change between the starts of one prediction: they affect its rounding at most."""
    facts = facts_of(name)
    if facts is None:
        return True
    return facts.effect not in (Effect.NOTHING, Effect.PARALLELISM) and Trait.SAME_PREDICTIONS not in facts.traits


def _name_in(setting: str) -> str:
    return setting.partition("=")[0].strip()


def all_settings(settings: Sequence[str]) -> list[str]:
    """Add the settings that `submit` or `supervise` were given, except those that describe the batch job itself."""
    return [*settings, *(setting for setting in given_settings() if not setting.startswith(_OF_BATCH_JOB))]


def result_options(settings: Sequence[str]) -> list[str]:
    """Those of the settings that decide the predictions."""
    return sorted(without_credentials(text) for text in settings if _decides_predictions(_name_in(text)))


def given_job(settings: Sequence[str]) -> Job:
    """Check the settings of a command line by themselves. Raises SettingsError."""
    for setting in settings:
        name = _name_in(setting)
        if "=" not in setting:
            raise SettingsError(f'"{setting}" is not section.key=value: name one run, and new data with --data')
        if not _is_changeable(name):
            others = [other for other in setting_facts() if _is_changeable(other) and not other.startswith("comm.")]
            allowed = ", ".join([*others, "comm.*"])
            raise SettingsError(f"{name} cannot be set for a trained model, but --data, --batch-size and {allowed}")
    of_ranks = [setting for setting in settings if setting.startswith(("run.", "comm."))]
    return job_of(JobSource(None, of_ranks, is_empty=True), is_complete=False)


def restored_job(record: JobRecord, settings: Sequence[str], path: str) -> Job:
    """Return the job of a record on plain replicas, unless `settings` name a mesh. `path`: of new data, if any."""
    recorded = {name: value for name, value in record.settings.items() if _is_recorded(name)}
    if recorded.get("task.kind") and recorded.get("data.source") in (*ENDINGS, "stdlib") and path:
        endings = {*Path(path.lower()).suffixes}
        trained = recorded["data.source"].replace("stdlib", "text")
        recorded["data.source"] = next((source for source in ENDINGS if endings & {*ENDINGS[source]}), trained)
    if path:
        # New records are read by today's rules. The other readers decide which inputs the model gets, so they stay.
        readers = recorded.get("data.earlier_readers")
        if isinstance(readers, list):
            recorded["data.earlier_readers"] = [reader for reader in readers if reader != "records"]
    encoding = str(recorded.get("data.encoding") or "utf-8")
    if path and encoding != "utf-8" and "data.encoding" not in map(_name_in, settings) and _has_utf_8(Path(path)):
        raise SettingsError(
            f"the run has read {encoding}, but {path} is valid UTF-8: add data.encoding=utf-8, or else "
            f"data.encoding={encoding}"
        )
    recorded.pop("data.drop_last", None)  # new data may be fewer than a batch
    recorded.pop("data.partition", None)  # it belongs to the mesh of training
    recorded["model.sync_batch_norm"] = False  # a trained model uses its running statistics
    given = JobSource(None, settings, is_empty=True)
    source = inherit(given, replace(record, settings=recorded, before_choice={}))
    job = job_of(source, is_complete=False)
    if problems := [problem.text for problem in check_composition(job)]:
        raise settings_error(problems)
    if job.has_task and job.data.missing != "refuse":
        raise SettingsError("data.missing is for tables and arrays, but this run has a task: omit it")
    if template := recorded.get("data.chat_template"):  # `inherit` drops it for plain text, whose lines may be prompts
        job = job.model_copy(update={"data": job.data.model_copy(update={"chat_template": template})})
    access: dict[str, object] = {"private": record.access.private, "group": record.access.group}
    if not record.access and ("run.private" in given.given or record.settings.get("run.private") is not False):
        access["private"] = job.run.private
    return job.model_copy(update={"run": job.run.model_copy(update=access)})


def _has_utf_8(path: Path) -> bool:
    """Whether a file begins with UTF-8 beyond ASCII, which another encoding would turn into other words."""
    with suppress(OSError, UnicodeDecodeError), path.open("rb") as file:
        text = getincrementaldecoder("utf-8")().decode(file.read(2**20))
        return not (text.isascii() or text.startswith("\ufeff"))  # readers obey that mark
    return False
