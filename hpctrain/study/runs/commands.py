"""Commands of `python -m hpctrain.study`."""

from __future__ import annotations

import shlex
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import chdir, contextmanager
from dataclasses import replace
from pathlib import Path

from hpctrain.base.formatting import count, listed
from hpctrain.base.printable import say, shell_line
from hpctrain.errors import DataError, EnvironmentProblem, HpctrainError, Preempted, SettingsError
from hpctrain.job.data_access import new_access
from hpctrain.job.settings import Run
from hpctrain.launch.directory_lock import LOCK, hold
from hpctrain.launch.environment import detect_launcher, slurm_job_id
from hpctrain.run_dir.trust import check_writers
from hpctrain.security.access import Access
from hpctrain.security.readers import common_readers, own_readers
from hpctrain.slurm.later_edits import name_edits
from hpctrain.slurm.project_files import ProjectFiles
from hpctrain.slurm.ranks_python import check_script, warn_of_other_environment
from hpctrain.slurm.resources import this_python
from hpctrain.slurm.sizing import show_account, with_gpu_needs
from hpctrain.slurm.submission import record_unfrozen
from hpctrain.study.report.answer import ranks_in_words
from hpctrain.study.report.caveats import serious_caveats
from hpctrain.study.report.findings import Findings
from hpctrain.study.results import Study, StudyRun
from hpctrain.study.runs.adopted_runs import OPENING
from hpctrain.study.runs.arguments import ExistingStudy, ImportedStudy, NewStudy, parse_existing
from hpctrain.study.runs.collect import collect
from hpctrain.study.runs.continuation import as_it_is_here, continued
from hpctrain.study.runs.launch import command_of, find_launcher, launch, settings_of_launch
from hpctrain.study.runs.options import ForecastOptions, StudyOptions
from hpctrain.study.runs.read import finished_runs
from hpctrain.study.runs.report_arguments import keep_arguments, last_arguments
from hpctrain.study.runs.request import compute_request
from hpctrain.study.runs.run_missing import Launch, read_all, run_missing, write_table
from hpctrain.study.runs.same_code import refuse_edited_code, warn_of_edited_code
from hpctrain.study.runs.slurm_jobs import (
    base_batch,
    jobs_of,
    keep_nodes,
    launcher_in_job,
    launcher_of,
    python_of,
    submit,
)
from hpctrain.study.runs.study_plan import STUDY, StudyPlan, keep_plan, make_plan, read_plan, threads_of_runs
from hpctrain.study.runs.table_import import read_timings
from hpctrain.study.runs.texts import forecast_json, forecast_text, forecasts_of, grade_text
from hpctrain.study.runs.timings import runs_of

_SUBMITTED_FILES = ".submitted-files"
_STOPPING = (signal.SIGTERM, signal.SIGUSR1)  # sent by Slurm some time before the limit


def run_new(new: NewStudy, start: Launch = launch) -> int:
    """Run a study from here; `start` runs a line of shell."""
    asked = new.asked
    shell = detect_launcher()
    # salloc may start the shell of an allocation with srun
    if shell.launched and (shell.name, shell.size) != ("srun", 1):
        raise EnvironmentProblem(
            f"{shell.name} has started this process, but a study starts its own ranks: run it without a launcher"
        )
    launcher = asked.launcher or find_launcher()
    job = asked.load_job()
    _check_script(asked, has_this_python=not asked.launcher)
    each_run = settings_of_launch(asked, job, launcher)
    as_asked = make_plan(asked, launcher, shlex.quote(sys.executable), each_run)
    _check_writers(job.run, asked.out)
    plan = continued(as_asked, asked.out)
    _check_code(plan, asked.out, new.mixes_code)
    if new.dry_run:
        say("\n".join(command_of(plan, planned, asked.out) for planned in plan.in_turns()))
        return 0
    with _alone(asked.out, _access_of(asked)):
        keep_plan(as_asked, asked.out)
        return _run(plan, asked.out, start, (), new.mixes_code)


def submit_new(new: NewStudy) -> int:
    """Put a study into Slurm's queue."""
    assert new.slurm is not None
    site = new.slurm.site
    variants = [new.asked.load_job(variant) for variant in new.asked.variants]
    job = max(variants, key=lambda job: job.run.threads)  # the variant whose ranks need the most cores
    base = base_batch(new.slurm, job, max(new.asked.ranks), new.asked.ranks_per_node, this_python())
    warn_of_other_environment(base, site)
    if new.asked.script:
        check_script(new.asked.script, base, site)
    _check_script(new.asked, has_this_python=False)
    base = with_gpu_needs(base, site, asks_slurm=not new.dry_run, may_add_cores=not new.slurm.cores_per_rank)
    threads = job.run.threads or threads_of_runs(new.asked.out) or base.cores_per_rank or 1
    each_run = (f"run.threads={threads}",)  # the same in all worlds, and at all sites
    show_account(base, site, job.cpu_setting, "the largest job of this study holds")
    asked = replace(new.asked, ranks_per_node=base.ranks_per_node)
    as_asked = make_plan(asked, launcher_of(base, site), python_of(base, site), each_run)
    _check_writers(job.run, asked.out)
    plan = continued(as_asked, asked.out)
    _check_code(plan, asked.out, new.mixes_code)
    rows = read_all(plan, asked.out)
    missing = [planned for planned, row in zip(plan.runs, rows, strict=True) if row.status != "completed"]
    given = {"--trust-dir": job.run.trust_dir, "--mix-code": new.mixes_code}
    flags = tuple(flag for flag, is_given in given.items() if is_given)
    jobs = [replace(each, flags=flags) for each in jobs_of(plan, missing, base, site, asked.out)]
    if new.dry_run:
        say("\n".join(job.text() for job in jobs), end="")
        return 0
    with _alone(asked.out, _access_of(asked)):  # released before jobs are submitted: the first may need it at once
        keep_plan(as_asked, asked.out)
    if not jobs:
        warn_of_edited_code(plan, asked.out, finished_runs(plan, asked.out))
        _report(plan, asked.out, plan.forecast)
        return 0
    _check_writers(job.run, asked.out)  # as each job will, after its wait in the queue
    with _kept_access(asked.out).umask(asked.out):  # Slurm creates the logs with that of sbatch
        submit(jobs, asked.out, say)
    program = replace(base, job=asked.job, script=asked.script)
    record_unfrozen(asked.out / _SUBMITTED_FILES, program, ProjectFiles(program, site.setup), snapshot=None)
    folder = shell_line([str(asked.out)])
    say(f"each job updates {asked.out}/report.html; `python -m hpctrain.study report {folder}` does so too")
    return 0


def _check_writers(run: Run, out: Path, option: str = "run.trust_dir=true") -> None:
    """study.json has lines of shell, and the records of runs name code. Reports and requests run none of it."""
    if (out / STUDY).exists():
        patterns = (STUDY, "logs", "runs", "runs/*", "runs/*/job.json")
        check_writers(run, out, (path for pattern in patterns for path in out.glob(pattern)), "study", option)


def _check_code(plan: StudyPlan, out: Path, mixes_code: bool) -> None:
    """Before the stored plan gets further runs, and before a wait in the queue."""
    finished = finished_runs(plan, out)
    if len(finished) < len(plan.runs) and not mixes_code:
        refuse_edited_code(plan, out, finished)


def _check_script(asked: StudyOptions, *, has_this_python: bool) -> None:
    if asked.script:
        asked.script.check(has_this_python=has_this_python)
        if warning := asked.script.warning():
            say(f"hpctrain: {warning}", file=sys.stderr)
        if asked.script.is_adopted:
            say(f"hpctrain: {OPENING}", file=sys.stderr)


def ask_old(old: ExistingStudy, start: Launch = launch) -> int:
    """Do something with a study that is there."""
    plan = read_plan(old.out)
    asked = _forecast_options(plan, old)
    match old.what:
        case "request" if old.request:
            say(compute_request(plan, old.out, old.request).text)
            try:
                keep_arguments(old.out, "request", old.arguments)
                last = parse_existing("report", last_arguments(old.out).get("report", ["."]))
                _write_report(plan, old.out, _forecast_options(plan, replace(last, out=old.out)), last.data)
                say(f"The request is also in {old.out}/report.html and {old.out}/tables/request.csv.")
            except HpctrainError as problem:  # the study may be somebody else's
                say(f"hpctrain: the request is not in the report: {problem}", file=sys.stderr)
        case "continue" if plan.timings:
            raise DataError(f"{old.out} holds imported timings, so it has no runs to continue: import a longer table")
        case "continue":
            trust = {"trust_dir": old.trust_dir}  # never by the study's own word
            _check_writers(Run.model_validate(trust), old.out, "--trust-dir")
            if unknown := set(old.ranks) - {planned.ranks for planned in plan.runs}:
                raise DataError(f"{old.out} has no runs with {', '.join(map(str, sorted(unknown)))} ranks")
            plan = as_it_is_here(plan, old.out)
            out = old.out if Path(plan.folder) == Path.cwd() else old.out.resolve()
            with chdir(plan.folder):
                plan = continued(plan, out, plan)
                for planned in {planned.variant: planned for planned in plan.runs}.values():  # it may be private
                    _check_writers(plan.load_job(planned).run.model_copy(update=trust), out, "--trust-dir")
                if job_id := slurm_job_id():
                    name_edits(out / _SUBMITTED_FILES)
                    keep_nodes(out, job_id, say)
                    plan = replace(plan, launcher=launcher_in_job(plan.launcher))
                with _alone(out, _kept_access(out)):
                    return _run(plan, out, start, old.ranks, old.mixes_code)
        case "report":
            with _kept_access(old.out).umask(old.out):
                _report(plan, old.out, asked, old.data)
                keep_arguments(old.out, "report", old.arguments)
        case "grade":
            say(grade_text(plan, old.out, old.ranks), end="")
        case _:
            forecasts, refusals = forecasts_of(plan, old.out, asked, old.ranks)
            for refusal in refusals:
                say(refusal, file=sys.stderr if old.as_json else sys.stdout)
            say(forecast_json(forecasts) if old.as_json else forecast_text(forecasts))
    return 0


def _forecast_options(plan: StudyPlan, old: ExistingStudy) -> ForecastOptions:
    asked = replace(plan.forecast, **old.forecast)
    if not asked.modes and old.forecast:  # its options request one
        asked = replace(asked, modes=tuple(dict.fromkeys(run.mode for run in read_all(plan, old.out))))
    return asked


def import_timings(asked: ImportedStudy) -> int:
    """Make a study of a table. It may replace one that was imported, and nothing else."""
    rows = read_timings(asked.table, asked.options, say)
    timings = tuple(replace(timing, device=asked.device or timing.device) for timing in rows)
    out, runs = asked.out, [*runs_of(timings)]
    is_replaceable = read_plan(out).timings if (out / STUDY).exists() else not _has_other_files(out, asked.table)
    if not is_replaceable:
        raise SettingsError(f"{out} contains other files or another study: use an empty or new directory with --out")
    modes = tuple(dict.fromkeys(run.mode for run in runs))
    plan = StudyPlan(asked.name, "", 0, "", "", "", "", ForecastOptions(), asked.command, (), timings=timings)
    with _alone(out, Access()):
        keep_plan(plan, out)
        write_table(runs, out)
        sizes = sorted({run.ranks for run in runs})
        scaling = listed([mode.value for mode in modes])
        say(f"imported {count(len(timings), 'row')}: {scaling} scaling on {ranks_in_words(sizes)}")
        _try_to_report(plan, out, runs)
    return 0


def _has_other_files(out: Path, table: Path) -> bool:
    """The table may lie there, unless the study would write over it."""
    own = {LOCK, table.name} - {"results.csv"} if out.resolve() == table.resolve().parent else {LOCK}
    return out.is_dir() and any(path.name not in own for path in out.iterdir())


def _access_of(asked: StudyOptions) -> Access:
    """The logs and the report show all variants."""
    access = new_access(*map(asked.load_job, asked.variants))
    return _kept_access(asked.out) if not access and (asked.out / STUDY).exists() else access


def _kept_access(out: Path) -> Access:
    """An existing study stays as open as it is."""
    return Access(readers=common_readers(map(own_readers, [out, out / STUDY])))


@contextmanager
def _alone(out: Path, access: Access) -> Iterator[None]:
    """The directory of a study, created if needed, after checking that no other process works on this study.

    Raises InputError if there is one, and EnvironmentProblem if the directory cannot be created.
    """
    try:
        access.make_folder(out)
    except OSError as error:
        raise EnvironmentProblem(f"the directory {out} cannot be created (in {Path.cwd()}): {error.strerror}") from None
    with access.umask(out), hold(out, "wait for its end, or give this study another directory with --out"):
        yield


def _run(plan: StudyPlan, out: Path, start: Launch, ranks: Sequence[int], mixes_code: bool) -> int:
    """Run missing runs, and write the report; return 1 if a run did not complete. Raises Preempted."""
    for number in _STOPPING:
        signal.signal(number, signal.default_int_handler)
    again = f"`python -m hpctrain.study continue {shell_line([str(out)])}`"
    try:
        rows = run_missing(plan, out, start, say, ranks, mixes_code)
        _try_to_report(plan, out, rows)
    except KeyboardInterrupt:
        raise Preempted(f"stopped; continue with: {again}") from None
    asked = [row for row in rows if not ranks or row.ranks in ranks]
    failed = [row for row in asked if row.status != "completed"]
    if failed:
        say(f"{len(failed)} of {len(asked)} runs did not complete; {again} tries again")
    return int(bool(failed))


def _try_to_report(plan: StudyPlan, out: Path, rows: Sequence[StudyRun]) -> None:
    """Write the report. If that fails, print the reason, and keep the exit code of the runs."""
    try:
        if any(row.status == "completed" for row in rows):
            _report(plan, out, plan.forecast)
    except HpctrainError as problem:
        say(f"no report: {problem}")


def _write_report(plan: StudyPlan, out: Path, asked: ForecastOptions, data: Sequence[Path]) -> Study:
    """The last request is computed again, from the runs that are there now."""
    from hpctrain.study.report.write import write_report  # uses matplotlib, whose import is slow

    study = collect(plan, out, asked, data)
    try:
        arguments = last_arguments(out).get("request")
        if arguments and (options := parse_existing("request", arguments).request):
            study = replace(study, request=compute_request(plan, out, options))
    except HpctrainError as problem:
        study = replace(study, notes=(*study.notes, f"The last request is left out: {problem}."))
    write_report(study, out)
    return study


def _report(plan: StudyPlan, out: Path, asked: ForecastOptions, data: Sequence[Path] = ()) -> None:
    study = _write_report(plan, out, asked, data)
    for remedy in study.remedies:
        title = ", ".join(filter(None, [remedy.variant, f"{remedy.mode.value} scaling"]))
        say(f"{title}: {remedy.text}" + (f"\n  {remedy.command}" if remedy.command else ""))
    for caveat in serious_caveats(Findings.of(study)):
        say(f"hpctrain: warning: {caveat.warning}")
    say(f"the report is {out}/report.html, its numbers are in {out}/results.csv")
