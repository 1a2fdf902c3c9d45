"""Runs the missing runs of a study, one after the other, and writes results.csv."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, fields
from itertools import count
from pathlib import Path
from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import write_json, write_whole
from hpctrain.errors import EnvironmentProblem, InputError
from hpctrain.launch.directory_lock import hold
from hpctrain.launch.step_gpus import StepGpus
from hpctrain.run.summary import steady_rate
from hpctrain.run.usage.meter import energy_entry
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.slurm.queue import consumed_energy
from hpctrain.study.forecast import Scaling
from hpctrain.study.report.exports import as_csv
from hpctrain.study.results import StudyRun
from hpctrain.study.runs.adopted_runs import NO_SAMPLES, notes_on_adopted, too_few_steps
from hpctrain.study.runs.file_guard import FileGuard
from hpctrain.study.runs.finished import FinishedRun
from hpctrain.study.runs.launch import command_of
from hpctrain.study.runs.read import finished_run, finished_runs, read_run
from hpctrain.study.runs.same_code import refuse_edited_code, warn_of_edited_code
from hpctrain.study.runs.script_runs import NO_RUN, mode_in_words, with_measured_mode
from hpctrain.study.runs.study_plan import PlannedRun, StudyPlan
from hpctrain.study.runs.timings import runs_of

_TABLE = "results.csv"

Launch = Callable[[str, Path], int]
"""Runs a shell command with its output in a file, and returns its exit code: `launch.launch`."""


def run_missing(
    plan: StudyPlan,
    out: Path,
    launch: Launch,
    say: Callable[[str], None],
    ranks: Sequence[int] = (),
    mixes_code: bool = False,
) -> list[StudyRun]:
    """Run all runs that have not completed, and update results.csv after each; return all rows, in the plan's order.

    A failed run starts again in an empty run directory. With `ranks` only worlds of those sizes run.
    Raises HpctrainError if the table cannot be written, and InputError for a script that cannot be measured, or
    for edited code unless the study `mixes_code`.
    """
    rows = {planned.directory: read_run(plan, planned, out) for planned in plan.runs}
    asked = [planned for planned in plan.in_turns() if not ranks or planned.ranks in ranks]
    missing = [planned for planned in asked if rows[planned.directory].status != "completed"]
    if len(missing) < len(asked):
        say(f"{len(asked) - len(missing)} of {len(asked)} runs are there")
    write_table(_as_measured(plan, rows.values()), out)
    _check_samples(rows.values())
    finished = finished_runs(plan, out)
    if not missing:
        warn_of_edited_code(plan, out, finished)
    with _guard(plan, missing, out, say) as guard:
        for number, planned in enumerate(missing, 1):
            if not mixes_code:
                refuse_edited_code(plan, out, finished)
            start = time.monotonic()
            with guard.undoing_files() if guard else nullcontext() as journal:
                run = rows[planned.directory] = _run(plan, planned, out, launch, journal)
            write_table(_as_measured(plan, rows.values()), out)
            if run.error in (NO_RUN, too_few_steps(0)):  # each further run would be its whole training again
                raise InputError(f"{run.error}; its output is in {planned.log(out)}")
            title = str(planned)
            if plan.rank_words:  # its mode is not known yet
                title = title.replace(f", {planned.mode.value},", ",", 1)
            say(f"[{number}/{len(missing)}] {title}: {_how_it_went(run)}, {time.monotonic() - start:.1f} s")
            _check_samples([run])
            finished += filter(None, [finished_run(plan, planned, out)])
    add_slurm_energy(filter(None, (finished_run(plan, planned, out) for planned in missing)))
    write_table(runs := read_all(plan, out), out)
    if any(run.is_adopted for run in runs):
        say("\n".join([*notes_on_adopted(plan, finished), mode_in_words(runs)]))
    return runs


@contextmanager
def _guard(
    plan: StudyPlan, missing: Sequence[PlannedRun], out: Path, say: Callable[[str], None]
) -> Iterator[FileGuard | None]:
    """None if no code of the user will run: hpctrain's own writes only into the run directories, and into caches."""
    variants = {planned.variant: planned for planned in missing}.values()
    if not any(plan.script or plan.load_job(planned).has_own_model for planned in variants):
        yield None
        return
    try:
        guard = FileGuard([*plan.script, *missing[0].settings], out)
    except OSError as error:
        raise EnvironmentProblem(f"{out} cannot take the copies of your files: {error.strerror}") from None
    try:
        yield guard
    finally:
        guard.close(say)


def _check_samples(runs: Iterable[StudyRun]) -> None:
    if any(run.is_adopted and not run.batch_size for run in runs):
        raise InputError(NO_SAMPLES)


def read_all(plan: StudyPlan, out: Path) -> list[StudyRun]:
    """The results of all runs so far."""
    if plan.timings:
        return [*runs_of(plan.timings)]
    return _as_measured(plan, (read_run(plan, planned, out) for planned in plan.runs))


def _as_measured(plan: StudyPlan, runs: Iterable[StudyRun]) -> list[StudyRun]:
    return with_measured_mode([*runs]) if plan.script else [*runs]


def _run(plan: StudyPlan, planned: PlannedRun, out: Path, launch: Launch, journal: Path | None) -> StudyRun:
    """Run one, and read its result."""
    run_dir = planned.run_dir(out).path
    if afresh(run_dir).exists():
        with hold(run_dir, "the study that started it was killed, but its ranks still run: end them, or wait for them"):
            pass
        _clear(RunDir(run_dir), out)  # NFS cannot remove a folder while the file of its lock is open
    planned.log(out).unlink(missing_ok=True)
    gpus = StepGpus.of(plan.launcher.split()) if plan.launcher.strip() else StepGpus()
    launch("; ".join([*gpus.shell_lines, command_of(plan, planned, out, journal)]), planned.log(out))
    return read_run(plan, planned, out)


def _clear(run_dir: RunDir, out: Path) -> None:
    """A study times whole runs, so it resumes none. But checkpoints may be worth more than the times."""
    if not any(run_dir.path.glob("**/checkpoints/step-*/*")):
        shutil.rmtree(run_dir.path)
        return
    folder = RunDir(out).set_aside
    folder.mkdir(exist_ok=True)
    places = (folder / f"{run_dir.path.name}-{number}" for number in count(1))
    run_dir.path.rename(next(place for place in places if not place.exists()))


def _how_it_went(run: StudyRun) -> str:
    if run.step_seconds is None:
        return f"{run.status}: {run.error}" if run.error else run.status
    text = f"{run.status}, {1e3 * run.step_seconds:.4g} ms a step"
    if run.is_adopted and run.batch_size:
        text += f", {run.steps:,} steps of {run.batch_size:,} samples"
    return text


def write_table(runs: Iterable[StudyRun], out: Path) -> None:
    """Write results.csv: a row for each run, a column for each field of `StudyRun`. Raises HpctrainError."""
    rows = [[field.name for field in fields(StudyRun)], *([*map(_cell, asdict(run).values())] for run in runs)]
    write_whole(out / _TABLE, as_csv(rows).encode())


def _cell(value: Any) -> Any:
    if isinstance(value, Scaling):
        return value.value
    return json.dumps(value) if isinstance(value, dict) else value


def add_slurm_energy(runs: Iterable[FinishedRun]) -> None:
    """Add the energy from Slurm's accounting to the summaries that lack it: Slurm knows it only after a step's end.

    Only if srun has started the ranks: a step of mpirun may omit the first node.
    """
    steps = {}
    for run in runs:
        step = [run.environment.get("variables", {}).get(name, "") for name in ("SLURM_JOB_ID", "SLURM_STEP_ID")]
        is_own_step = run.environment.get("launcher") == "srun" and all(map(str.isdecimal, step))
        if is_own_step and not run.summary.get("energy") and run.allocation.machine.nodes == 1:
            steps[".".join(step)] = run
    for name, (joules, seconds) in consumed_energy([*steps]).items():
        run = steps[name]
        energy = energy_entry("Slurm", joules, joules / seconds, steady_rate(run.summary))
        write_json(run.run_dir.summary, {**run.summary, "energy": energy})
