"""Continues a study that has runs: with their recorded settings, also in another folder or installation."""

from __future__ import annotations

import os.path
import shlex
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path

from hpctrain.base.printable import shell_line
from hpctrain.base.url import has_hidden_credentials, is_url
from hpctrain.data.first_release import as_first_release
from hpctrain.errors import DataError, SettingsError
from hpctrain.job.describe import by_full_name, written
from hpctrain.job.inherit import OF_ONE_START, inherit
from hpctrain.job.record import JobRecord, read_record
from hpctrain.job.sections.parallel import OF_AUTO
from hpctrain.job.settings import Data
from hpctrain.job.source import JobSource
from hpctrain.job.unused import missing_kind
from hpctrain.launch.directory_lock import LOCK
from hpctrain.launch.user_script import UserScript
from hpctrain.run_dir.moved_paths import PATH_SETTINGS, moved_root, present_path, with_present_paths
from hpctrain.study.runs.launch import find_launcher, is_found_launcher
from hpctrain.study.runs.study_plan import STUDY, PlannedRun, StudyPlan, read_plan

_MOST_DIFFERENCES = 5  # shown in the message


def as_it_is_here(plan: StudyPlan, out: Path) -> StudyPlan:
    """A stored plan with the present place of its working directory and job file, and with this Python and its MPI.

    If the job file is gone, the plan has none, and `continued` takes all settings from the runs. Raises SettingsError
    if a variant has no run for that.
    """
    records = [*_read_records(plan, out).values()]
    then, here = Path(plan.folder), Path.cwd()
    folders = [
        *([here] if here == then else []),
        *(root for record in records[:1] for root in moved_root(record)),
        *([then] if out.resolve().is_relative_to(then) else []),
        here,
        *([then] if os.path.isdir(then) else []),
    ]
    job = present_path(plan.job, out, folders)
    needed = _path_of_script(plan) if plan.script else [plan.job]
    folder = next((folder for folder in folders if any(os.path.exists(folder / path) for path in needed)), folders[0])
    if job and not Path(plan.job).is_absolute() and job.endswith(f"/{plan.job}"):
        folder, job = Path(job.removesuffix(plan.job)), plan.job
    if job and not os.path.exists(folder / job):
        started = {planned.variant for planned in plan.runs if planned.run_dir(out).job.exists()}
        if {planned.variant for planned in plan.runs} - started:
            raise SettingsError(f"{out}: the job file {plan.job} is not found: put it into {out.resolve().parent}")
        job = ""
    if shlex.split(plan.python)[0].startswith("/"):
        launcher = find_launcher() if is_found_launcher(plan.launcher) else ""
        plan = replace(plan, python=shlex.quote(sys.executable), launcher=launcher or plan.launcher)
    return replace(plan, folder=str(folder), job=job)


def _path_of_script(plan: StudyPlan) -> list[str]:
    """What the working directory has if it has the script."""
    script = UserScript.of(plan.script)
    package = script.target.partition(".")[0]
    return [package, f"{package}.py"] if script.is_module else [script.target]


def continued(plan: StudyPlan, out: Path, there: StudyPlan | None = None) -> StudyPlan:
    """The plan, with settings that it does not give as in the runs in the directory. To be called in its folder.

    `there` is the plan of these runs; default: the stored one. Raises SettingsError if the directory holds another
    study, or runs with other settings.
    """
    if not (out / STUDY).exists():
        if out.is_dir() and any(path.name != LOCK for path in out.iterdir()):
            raise SettingsError(f"{out} contains files, but no study: use an empty or new directory with --out")
        return plan
    there = there or read_plan(out)
    if there.timings:
        raise SettingsError(f"{out} holds imported timings: use another directory with --out")
    launchers = [("" if is_found_launcher(each.launcher) else each.launcher) for each in (plan, there)]
    differences = [
        f"{what} is {new!r}, and was {old!r}"
        for what, new, old, differs in (
            ("the script", shell_line(plan.script), shell_line(there.script), plan.script != there.script),
            ("the job", plan.name, there.name, plan.name != there.name),
            (
                "--ranks-per-node",
                plan.ranks_per_node,
                there.ranks_per_node,
                plan.ranks_per_node != there.ranks_per_node,
            ),
            ("the launcher", plan.launcher, there.launcher, launchers[0] != launchers[1]),
        )
        if differs
    ]
    if plan.script and not differences:
        differences = _other_settings_of_script(plan, there, out)
    elif not differences:
        plan = replace(plan, runs=tuple(_with_present_paths(plan, planned, out) for planned in plan.runs))
        records = _records(plan, out)
        plan = _with_recorded(plan, there, _records(there, out) | records)
        started = (planned for planned in plan.runs if planned.directory in records)
        differences = next(filter(None, ([*_differences(plan, run, records[run.directory])] for run in started)), [])
    if differences:
        raise SettingsError(
            f"{out} contains a study with other settings: {'; '.join(differences[:_MOST_DIFFERENCES])}. Use another "
            "directory with --out, or the same settings"
        )
    return plan


def _other_settings_of_script(plan: StudyPlan, there: StudyPlan, out: Path) -> list[str]:
    """How the settings of the plan differ from those that the started runs were given."""
    started = {planned.directory: planned for planned in there.runs if planned.run_dir(out).job.exists()}
    differences = []
    for planned in plan.runs:
        if earlier := started.get(planned.directory):
            now, then = (dict(setting.partition("=")[::2] for setting in run.settings) for run in (planned, earlier))
            then.setdefault("checkpoint.automatic", "false")  # releases without it made no such checkpoints
            changed = (name for name in {**now, **then} if now.get(name) != then.get(name) and name not in OF_ONE_START)
            differences += [f"{name} is {now.get(name)!r}, and was {then.get(name)!r}" for name in changed]
    return [*dict.fromkeys(differences)]


def _read_records(plan: StudyPlan, out: Path) -> dict[str, JobRecord]:
    """The records of the runs that have started, by their directories. Raises SettingsError for a newer format."""
    records = {}
    for planned in plan.runs:
        try:
            records[planned.directory] = with_present_paths(read_record(planned.run_dir(out).job))
        except DataError:  # it has not started, or will start again
            continue
    return records


def _records(plan: StudyPlan, out: Path) -> dict[str, JobRecord]:
    """The same, with the rules by which the first release read data stated as settings."""

    @cache
    def stated(data: str) -> dict[str, object]:
        settings = as_first_release(Data.model_validate_json(data))
        return {f"data.{key}": value for key, value in settings.model_dump().items()}

    return {
        directory: replace(record, settings={**record.settings, **stated(record.job().data.model_dump_json())})
        if record.is_of_first_release
        else record
        for directory, record in _read_records(plan, out).items()
    }


def _with_present_paths(plan: StudyPlan, planned: PlannedRun, out: Path) -> PlannedRun:
    source = JobSource(_job_file(plan), planned.settings)
    given = {name: os.path.expanduser(path) for name in PATH_SETTINGS if isinstance(path := source.value(name), str)}
    roots = [Path.cwd(), Path(read_plan(out).folder)] if any(given.values()) else []
    moved = [f"{name}={now}" for name, path in given.items() if (now := present_path(path, out, roots)) != path]
    return replace(planned, settings=(*planned.settings, *moved))


def _with_recorded(plan: StudyPlan, there: StudyPlan, records: dict[str, JobRecord]) -> StudyPlan:
    """Each run gets the settings that a run of its variant, or else any run, had without being given them."""
    path, defaults = _job_file(plan), {}
    for planned in there.runs:
        if (record := records.get(planned.directory)) and planned.variant not in defaults:
            inherited = inherit(JobSource(path, planned.settings), record).inherited
            of_parallel = {name: value for name, value in inherited.items() if name in record.before_choice}
            defaults[planned.variant] = replace(record, settings=inherited, before_choice=of_parallel)
    if not defaults:
        return plan
    runs = []
    for planned in plan.runs:
        record = defaults.get(planned.variant) or next(iter(defaults.values()))
        inherited = inherit(JobSource(path, planned.settings), record).inherited
        if hidden := [name for name, value in inherited.items() if has_hidden_credentials(str(value))]:
            raise SettingsError(f"{record.path} records {hidden[0]} without its credentials: give it in the job file")
        settings = (*(f"{name}={written(value)}" for name, value in inherited.items()), *planned.settings)
        runs.append(replace(planned, settings=settings))
    return replace(plan, runs=tuple(runs))


def _differences(plan: StudyPlan, planned: PlannedRun, record: JobRecord) -> Iterator[str]:
    """Differences between the settings of an existing run and those that it would have now.

    With parallel.strategy=auto the run has chosen some itself: all of that section that the study does not set.
    """
    job = plan.load_job(planned)
    tables = job.model_dump()
    if job.parallel.strategy == "auto":
        given = job.parallel.model_fields_set - {*OF_AUTO}
        if record.settings.get("parallel.order") == job.parallel.full_order:
            given.discard("order")
        tables["parallel"] = {key: value for key, value in job.parallel if key in given and value != "auto"}
    now = by_full_name(tables)
    for name, then in record.settings.items():
        if name in OF_ONE_START or now.get(name, then) == then or missing_kind(name, record.settings.get):
            continue
        if name in record.guessed:
            continue
        if name in PATH_SETTINGS and then and now[name] and not is_url(then) and _is_moved(then, now[name]):
            continue
        yield f"{name} is {now[name]!r}, and was {then!r}"


def _is_moved(then: str, now: str) -> bool:
    return not os.path.exists(then) or os.path.realpath(then) == os.path.realpath(now)


def _job_file(plan: StudyPlan) -> Path | None:
    return Path(plan.job) if plan.job else None
