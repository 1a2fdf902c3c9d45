"""Puts a checked job into the queue, with its snapshot and its chain, and follows it."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.errors import EnvironmentProblem, HpctrainError
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.slurm import queue
from hpctrain.slurm.chain import ChainProgress, submit_rest
from hpctrain.slurm.follow import follow, screen_for
from hpctrain.slurm.later_edits import write_record
from hpctrain.slurm.options import effective_options, has_option, sbatch_arguments
from hpctrain.slurm.project_files import ProjectFiles
from hpctrain.slurm.resources import SlurmResources
from hpctrain.slurm.script import chain_file, code_dir, job_dir, record_file
from hpctrain.slurm.site import Site
from hpctrain.slurm.snapshot import CodeSnapshot


def enqueue(
    batch: SlurmResources, site: Site, script: str, project: ProjectFiles | None = None
) -> tuple[list[queue.JobId], Path]:
    """Put the job into the queue; returns it with the other jobs of its chain, and its log."""
    options = sbatch_arguments(batch, site)
    if obstacle := queue.why_not_now(script, options):
        there = queue.num_nodes(effective_options(batch, site))
        if batch.nodes + batch.spare_nodes > there > 0:
            spares = f" --spare-nodes {batch.spare_nodes}" if batch.spare_nodes else ""
            raise EnvironmentProblem(f"--nodes {batch.nodes}{spares} would wait forever: the partition has {there}")
        _warn(f"this job will wait until the nodes have changed: {obstacle}")
    log = Path(batch.log)
    try:
        batch.access.make_parents(log)  # Slurm does not create folders
    except OSError as error:
        raise EnvironmentProblem(
            f"the folder of the log, {log.parent}, cannot be created: {error.strerror}; set scratch in the site "
            "profile to a folder that you can write, or submit from one"
        ) from None
    snapshot = None
    if project and batch.snapshot:
        snapshot = CodeSnapshot(project, follows_other_job=bool(batch.dependency))
    is_held = batch.snapshot or batch.chain > 0
    with batch.access.umask(log.parent):  # Slurm creates the log with that of sbatch
        job = queue.submit(script, options, hold=is_held)
    directory = job_dir(batch, site, job.number)
    if project:
        record_unfrozen(record_file(batch, site, job.number), batch, project, snapshot)
    jobs = _complete_held_job(job, batch, site, snapshot) if is_held else [job]
    log = log.with_name(log.name.replace("%j", job.number).replace("%A", job.number))
    say(f"\nsubmitted as job {job}\n  run directory {directory}\n  log           {log}")
    if jobs[1:]:
        say(f"  continued by  {' '.join(later.number for later in jobs[1:])}")
        say(f"  to wait for   the complete run: --dependency=afterok:{jobs[-1].number}")
    if snapshot:
        say("\n".join([f"  snapshot      {code_dir(directory, batch.submission)}", *snapshot.report()]))
    return jobs, log


def submit_and_follow(batch: SlurmResources, site: Site, script: str, project: ProjectFiles, follows: bool) -> int:
    """Returns 0, or with `follows` the exit code of the job."""
    jobs, log = enqueue(batch, site, script, project)
    job = jobs[0]
    if follows:
        run_dir = RunDir(job_dir(batch, site, job.number))
        return _follow(jobs, chain_file(batch, site, job.number), log, run_dir, site)
    with suppress(EnvironmentProblem):  # by default Slurm accepts a job past a limit, and lets it wait forever
        if (state := queue.look(job)) and state.is_past_a_limit:
            _warn(
                f"job {job} cannot start ({state.reason}): it asks for more than its partition, account or QOS allows, "
                f"e.g. with --time or --nodes; {_scancel(jobs)} removes it"
            )
    return 0


def _complete_held_job(
    job: queue.JobId, batch: SlurmResources, site: Site, snapshot: CodeSnapshot | None
) -> list[queue.JobId]:
    """Do what needs the number of the job, and release it unless the user holds it. Returns it with its chain."""
    jobs = [job]
    try:
        if snapshot:
            _take_snapshot(snapshot, job_dir(batch, site, job.number), batch)
        if batch.chain:
            with batch.access.umask(Path(batch.log).parent):
                for later in submit_rest(job, batch, site):
                    jobs.append(later)
    except (HpctrainError, KeyboardInterrupt) as error:
        for submitted in reversed(jobs):  # a job starts when the one before it is cancelled
            queue.cancel(submitted)
        if isinstance(error, KeyboardInterrupt):
            raise HpctrainError("interrupted, so no job was submitted") from None
        raise EnvironmentProblem(f"{error}; so no job was submitted") from error
    if has_option(site, "--hold"):
        return jobs
    try:
        queue.release(job)
    except EnvironmentProblem as problem:
        release = " ".join(["scontrol", *job.options, "release", job.number])
        raise EnvironmentProblem(f"job {job} is still held; {release} starts it: {problem}") from None
    return jobs


def record_unfrozen(record: Path, batch: SlurmResources, project: ProjectFiles, snapshot: CodeSnapshot | None) -> None:
    """Write the record by which a starting job names later edits."""
    frozen = set(snapshot.frozen if snapshot else ())
    unwatched = {path for path in frozen if path.suffix == ".py"}  # a compiled library may read any other
    if batch.job_text is not None:
        unwatched.update(project.programs)
    for path in set(project.files).difference(project.named):
        if path.suffix == ".json" and project.looks_like_output(path):  # other jobs keep writing these
            unwatched.add(path)
    files = [path for path in project.files if path not in unwatched]
    try:
        if files:
            write_record(record, files, set(filter(project.may_be_written, files)), frozen)
    except OSError as error:
        _warn(f"the job will not notice later edits, because {record} cannot be written: {error.strerror}")


def _take_snapshot(snapshot: CodeSnapshot, directory: Path, batch: SlurmResources) -> None:
    target = code_dir(directory, batch.submission)
    try:
        if not batch.access:  # the run will not restrict a directory that exists
            batch.access.make_folder(directory)
        snapshot.take(target, batch.access)
    except OSError as error:
        raise EnvironmentProblem(f"cannot copy the code to {target}: {error}") from error


def _follow(jobs: Sequence[queue.JobId], chain: Path, log: Path, run_dir: RunDir, site: Site) -> int:
    look = ChainProgress(jobs, chain).look
    try:
        with screen_for(sys.stdout) as screen:
            state = follow(look, log, screen, summary=run_dir.summary, poll_seconds=site.poll_seconds)
    except KeyboardInterrupt:
        say(f"job {jobs[0]} continues; {_scancel(jobs)} ends it", file=sys.stderr)
        return HpctrainError.exit_code
    if state is None:
        raise HpctrainError(f"Slurm no longer knows job {jobs[0]}; see {run_dir.summary}")
    return state.code


def _scancel(jobs: Sequence[queue.JobId]) -> str:
    last, *earlier = reversed(jobs)
    return " ".join([*queue.cancel_command(last), *(job.number for job in earlier)])


def _warn(text: str) -> None:
    say(f"hpctrain: {text}", file=sys.stderr)
