"""Decides a start, and loads its settings: those that the user does not give are those of the run's job.json."""

from __future__ import annotations

import os.path
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from hpctrain.base.url import has_hidden_credentials, without_credentials
from hpctrain.errors import SettingsError
from hpctrain.job.describe import by_full_name, written
from hpctrain.job.inherit import OF_ONE_START, inherit
from hpctrain.job.load import job_of
from hpctrain.job.record import FileSettings, JobRecord, read_record
from hpctrain.job.run_settings import is_of_scripts, script_job
from hpctrain.job.settings import Job
from hpctrain.job.source import JobSource
from hpctrain.launch.rehearsal_orders import rehearsal_orders
from hpctrain.launch.supervision import Orders
from hpctrain.migrations.job import LOST_PARTITION
from hpctrain.run.start.advice import notes_on_requeue
from hpctrain.run.start.decision import Start
from hpctrain.run.start.evidence import check_has_credentials
from hpctrain.run.start.loaded_job import LoadedJob
from hpctrain.run.start.rehearsed import rehearsed_command
from hpctrain.run.start.request import Command, StartRequest
from hpctrain.run.start.search import RunSearch
from hpctrain.run_dir.moved_paths import with_present_paths
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.run_dir.trust import check_writers


def load_continued(
    path: str | Path | None,
    overrides: Sequence[str],
    num_ranks: int | None = None,
    *,
    by_mpi: bool = False,
    orders: Orders | None = None,
    asks_backup: bool = True,
) -> LoadedJob:
    """`load_command` for a job file and the settings of a command line."""
    command = Command(None if path is None else Path(path), overrides, orders=orders)
    return load_command(command, num_ranks, by_mpi=by_mpi, asks_backup=asks_backup)


def load_command(
    command: Command, num_ranks: int | None = None, *, by_mpi: bool = False, asks_backup: bool = True
) -> LoadedJob:
    """Raises InputError, and CheckpointError if a store of backups does not answer.

    `num_ranks`: how many a launcher has started, if there is one and it says so; `by_mpi`: whether it is one of MPI.
    """
    if rehearsal := rehearsal_orders():
        command = rehearsed_command(command, rehearsal)
    given = command.source()
    search = RunSearch(StartRequest.of(command, given), asks_backup=asks_backup)
    start = search.start()
    record = _record(start)
    without_file = bool(command.task) and _record_replaces_file(start, record)
    source = given.with_overrides(_decided_settings(start, with_name=without_file), without_file=without_file)
    file = None if without_file else command.job_file
    deleted = _deleted_lines(file, source, record)
    job_file = _file_settings(file, source, record)
    if record and command.is_own_loop:
        source = _inherit_in_script(source, record, start)
    elif record:
        source = _inherit_in_job(source, record, start, num_ranks, deleted, by_mpi=by_mpi)
    for name, value in source.inherited.items():
        assert record
        check_has_credentials(record.path, name, value)
    job = script_job(source) if command.is_own_loop else job_of(source)
    _check_readers(job, start)
    if job.privacy.is_on:
        start = replace(start, request=start.request.without_data())
    changes = _changes(source, job, record, deleted) if record else {}
    notes = (*search.notes, *notes_on_requeue(start), *_notes(source, start, changes), *_notes_on_defaults(source, job))
    if record:
        notes += _notes_on_lost_settings(record, job)
    return LoadedJob(job, start, record, notes, changes, job_file)


def _deleted_lines(file: Path | None, source: JobSource, record: JobRecord | None) -> set[str]:
    """The settings that this job file gave to the run, and no longer has. Another file may only add to the record."""
    if file is None or record is None or record.job_file.name != os.path.relpath(file):
        return set()
    return {*record.job_file.settings} - source.given


def _file_settings(file: Path | None, source: JobSource, record: JobRecord | None) -> FileSettings:
    settings: Sequence[str]
    if file:
        name, settings = os.path.relpath(file), [setting for setting in source.given if setting.count(".") == 1]
    else:
        name, settings = record.job_file if record else FileSettings()
    return FileSettings(name, sorted({*settings} - source.overridden))


def _check_readers(job: Job, start: Start) -> None:
    """Raise SettingsError if a new run asks for earlier readers. In a study or a sweep it gets those of the first."""
    is_further = any((Path(job.run.dir).parent.parent / name).exists() for name in ("study.json", "sweep.json"))
    is_new = start.predecessor is None and start.source is None
    if job.data.earlier_readers and is_new and not is_further:
        raise SettingsError("data.earlier_readers records how a stored run has read its data: omit it in a new run")


def _notes_on_lost_settings(record: JobRecord, job: Job) -> tuple[str, ...]:
    gets_same_rows = job.data.partition != "auto" or job.data.order == "chunks"
    return tuple(note for name, note in record.differences.items() if not (name == LOST_PARTITION and gets_same_rows))


def _record_replaces_file(start: Start, record: JobRecord | None) -> bool:
    """A script reads its job file at each restart, and the user may have edited that for the next experiment."""
    if record is None or not (start.request.is_restart and start.is_same_command):
        return False
    needs_file = any(has_hidden_credentials(str(value)) for value in record.settings.values())
    return not (needs_file or record.settings.get("checkpoint.key_command") or record.settings.get("run.trust_dir"))


def _decided_settings(start: Start, *, with_name: bool) -> list[str]:
    asked = start.request.run
    settings = {}
    if start.run and asked.dir:
        settings["run.dir"] = asked.dir if Path(asked.dir) == start.run.path else str(start.run.path)
    if start.source is None and (start.resumes or asked.resume != "no"):
        settings["run.resume"] = "auto"
    if with_name:
        settings["run.name"] = asked.name
    return [f"{name}={written(value)}" for name, value in settings.items()]


def _record(start: Start) -> JobRecord | None:
    """None if the run starts from the beginning, or from a checkpoint outside a run directory."""
    if start.predecessor is None or not start.predecessor.record:
        return None
    earlier = RunDir(start.predecessor.path)
    # Whether it is private may only be in the record: `RunDir.open` checks again.
    public = start.request.run.model_copy(update={"private": False, "group": ""})
    check_writers(public, earlier.path, [earlier.job, earlier.identity])
    return with_present_paths(read_record(earlier.job, start.predecessor.record))


def _inherit_in_job(
    given: JobSource, record: JobRecord, start: Start, num_ranks: int | None, deleted: set[str], *, by_mpi: bool
) -> JobSource:
    if record.script:
        raise SettingsError(f"{record.path.parent} is the run of a script: continue it by starting {record.script[0]}")
    _check_same_kind(given, record)
    run = start.request.run
    without = {*deleted}
    if not run.dir:
        without.add("run.name")  # the name says where the run is
    local_ranks = 0 if "run.local_ranks" in deleted else record.settings.get("run.local_ranks", 0)
    if by_mpi or num_ranks not in (None, local_ranks) or "run.local_ranks" in given.given:
        without.add("run.local_ranks")
        local_ranks = run.local_ranks
    size = num_ranks or (None if by_mpi or not isinstance(local_ranks, int) else local_ranks or 1)
    return inherit(given, record, num_ranks=size, without=without)


def _inherit_in_script(given: JobSource, record: JobRecord, start: Start) -> JobSource:
    settings = {name: value for name, value in record.settings.items() if is_of_scripts(name)}
    assert start.predecessor
    # The loop says how long a script's run is, so a limit for a trial does not outlast the trial.
    if settings.get("training.max_steps") in (start.predecessor.ended_step, start.predecessor.newest_step):
        del settings["training.max_steps"]
    return inherit(given, replace(record, settings=settings, before_choice={}))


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


def _changes(source: JobSource, job: Job, record: JobRecord, deleted: set[str]) -> dict[str, str]:
    is_open = job.parallel.strategy == "auto"
    now = by_full_name(job.model_dump())
    given = source.given | source.overridden | deleted
    return {
        name: f"{name} was {written(value)} and is {written(now[name])}"
        for name, value in record.settings.items()
        if name != "model.revision"  # the record has the commit, which a resumed run keeps
        if name not in OF_ONE_START and not (is_open and name.startswith("parallel."))
        if now.get(name, value) != value and (name in given or name.startswith("parallel."))
    }


def _notes_on_defaults(source: JobSource, job: Job) -> list[str]:
    notes = []
    is_other_job = job.data.source != "digits" or job.model.factory
    packaged = [f"{name}={written(value)}" for name, value in source.packaged_settings().items() if name != "run.name"]
    if is_other_job and packaged:
        notes.append(
            f"without a job file, these settings are those of {source.name}, and not the defaults: "
            f"{' '.join(packaged)}. A job file starts from the defaults, even an empty one"
        )
    return notes


def _notes(source: JobSource, start: Start, changes: Mapping[str, str]) -> list[str]:
    if start.predecessor is None:
        return []
    path, notes = RunDir(start.predecessor.path).job, []
    if not start.predecessor.record:
        notes.append(f"{path} is missing, so settings that are not given have their defaults")
    inherited = [f"{name}={written(value)}" for name, value in source.inherited.items()]
    for name, word in source.words.items():
        if word in ("True", "False", "None") and name not in source.given:  # their table shows them as texts
            inherited.append(f"{name}={word}")
    if inherited:
        notes.append(f"settings from {path}: {' '.join(inherited)}")
    if changes:
        notes.append(f"the run continues with other settings: {'; '.join(changes.values())}")
    return [*map(without_credentials, notes)]
