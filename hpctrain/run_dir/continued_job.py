"""Loads the job of a run that may be continued: settings that the user does not give are those of its job.json."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from hpctrain.errors import SettingsError
from hpctrain.job.describe import written
from hpctrain.job.inherit import OF_ONE_START, inherit
from hpctrain.job.load import job_of, validate
from hpctrain.job.record import JobRecord, read_record
from hpctrain.job.settings import Job, Run
from hpctrain.job.source import JobSource
from hpctrain.run_dir.moved_paths import with_present_paths
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.trust import check_writers
from hpctrain.url import has_hidden_credentials, without_credentials

BackedUpRecord = Callable[[Run, str], JobRecord | None]
"""Finds the record of a run that has lost its checkpoints, in this place of backups."""


@dataclass(frozen=True)
class LoadedJob:
    """A job, the record of the run that it continues, if any, and notes for the user on how they differ."""

    job: Job
    record: JobRecord | None = None
    notes: tuple[str, ...] = ()


def load_continued(
    path: str | Path | None,
    overrides: Sequence[str],
    num_ranks: int | None = None,
    *,
    by_mpi: bool = False,
    from_backup: BackedUpRecord | None = None,
) -> LoadedJob:
    """As `load_job`, with the recorded settings of the run that `run.resume` continues. Raises InputError.

    `num_ranks`: how many a launcher has started, if there is one and it says so; `by_mpi`: whether it is one of MPI.
    """
    path = None if path is None else Path(path)
    plain = JobSource(path, overrides)
    given = validate(plain)[0]
    run = given.run
    record = _record(run)
    if record is None and from_backup and (place := _place_of_backup(given, plain)):
        record = from_backup(run, place)
        record = record and with_present_paths(record)
    if record is None:
        return LoadedJob(job_of(plain))
    if record.script:
        raise SettingsError(f"{record.path.parent} is the run of a script: continue it by starting {record.script[0]}")
    _check_same_kind(plain, record)
    without = {"run.name"} if not run.dir else set()  # the name says where the run is
    local_ranks = record.settings.get("run.local_ranks", 0)
    if by_mpi or num_ranks not in (None, local_ranks) or "run.local_ranks" in plain.given:
        without.add("run.local_ranks")
        local_ranks = run.local_ranks
    size = num_ranks or (None if by_mpi or not isinstance(local_ranks, int) else local_ranks or 1)
    source = inherit(path, overrides, record, num_ranks=size, without=without)
    for name, value in source.inherited.items():
        _check_has_credentials(record.path, name, value)
    job = job_of(source)
    return LoadedJob(job, record, _notes(source, job, record))


def _check_same_kind(given: JobSource, record: JobRecord) -> None:
    """Raise SettingsError if a task is to continue the run of another job, or the reverse."""
    names = ("task.factory", "task.kind")
    had_task = any(map(record.settings.get, names))
    if any(given.value(name) if name in given.given else record.settings.get(name) for name in names):
        is_other = not had_task or (
            not given.given.isdisjoint(("model.kind", "model.factory")) and given.given.isdisjoint(names)
        )
    else:
        is_other = had_task
    if is_other:
        was, now = ("a task", "a job without one") if had_task else ("a job without a task", "a task")
        raise SettingsError(
            f"{record.path.parent} is the run of {was}, which {now} cannot continue: use another run.dir without "
            "run.resume, and training.initial_weights to start from its weights"
        )


def _record(run: Run) -> JobRecord | None:
    """None if the run starts from the beginning, or from a checkpoint outside a run directory."""
    if run.resume == "no":
        return None
    if run.resume == "auto":
        earlier = RunDir.named(run)
        if earlier is None or not earlier.has_checkpoint:
            return None
    else:
        folder = Path(run.resume).resolve().parent
        earlier = RunDir(folder.parent)
        if earlier.checkpoints != folder:
            return None
    # Whether it is private may only be in the record: `RunDir.open` checks again.
    check_writers(run.model_copy(update={"private": False, "group": ""}), earlier.path, [earlier.job])
    return with_present_paths(read_record(earlier.job)) if earlier.job.exists() else None


def _place_of_backup(given: Job, source: JobSource) -> str:
    """Where `run.resume=auto` has to look for lost checkpoints; empty if nowhere."""
    earlier = RunDir.named(given.run)
    if given.run.resume != "auto" or (earlier and earlier.has_checkpoint):
        return ""
    if "checkpoint.backup" in source.given or not (earlier and earlier.backup.exists() and earlier.job.exists()):
        return given.checkpoint.backup
    place = str(read_record(earlier.job).settings.get("checkpoint.backup", ""))
    _check_has_credentials(earlier.job, "checkpoint.backup", place)
    return place


def _check_has_credentials(record: Path, name: str, value: object) -> None:
    if isinstance(value, str) and has_hidden_credentials(value):
        raise SettingsError(f"{record} records {name} without its credentials, as {value}: give it again")


def _notes(source: JobSource, job: Job, record: JobRecord) -> tuple[str, ...]:
    inherited = [f"{name}={written(value)}" for name, value in source.inherited.items()]
    is_open = job.parallel.strategy == "auto"
    now = {f"{section}.{key}": value for section, table in job.model_dump().items() for key, value in table.items()}
    changed = [
        f"{name} was {written(value)} and is {written(now[name])}"
        for name, value in record.settings.items()
        if name not in OF_ONE_START and not (is_open and name.startswith("parallel."))
        if now.get(name, value) != value and (name in source.given or name.startswith("parallel."))
    ]
    notes = (
        *([f"settings from {record.path}: {' '.join(inherited)}"] if inherited else []),
        *([f"the run continues with other settings: {'; '.join(changed)}"] if changed else []),
    )
    return tuple(map(without_credentials, notes))
