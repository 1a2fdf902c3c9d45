"""`python -m hpctrain.submit [JOB.toml] [option ...] [section.key=value ...] [-- SCRIPT.py ...]`: train on Slurm."""

from __future__ import annotations

import argparse
import os.path
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.base.whole_file import read_json_object
from hpctrain.doctor.job import as_doctor_job, run_doctor_job, with_sizes
from hpctrain.errors import EnvironmentProblem, InputError
from hpctrain.job.arguments import Parser, count, positive, reporting_errors
from hpctrain.job.command_line import parse, refuse_credentials
from hpctrain.job.data_access import kept_access, new_access
from hpctrain.job.load import job_of
from hpctrain.job.settings import Job
from hpctrain.launch.directory_lock import LOCK
from hpctrain.launch.supervision import Orders
from hpctrain.launch.user_script import UserScript, split_script
from hpctrain.run.start.choose_services import check_installed
from hpctrain.run.start.load import load_continued
from hpctrain.run.start.request import Command, StartRequest
from hpctrain.run.start.search import RunSearch
from hpctrain.run_dir.run_dir import RUNS, RunDir
from hpctrain.security.access import Access
from hpctrain.slurm import queue
from hpctrain.slurm.account import Account
from hpctrain.slurm.container import check_image, folders_to_bind, named_paths, texts_in
from hpctrain.slurm.job_text import text_for_script
from hpctrain.slurm.project_files import ProjectFiles
from hpctrain.slurm.ranks_python import (
    check_key,
    check_script,
    conda_programs,
    has_these_packages,
    is_this_python,
    note_on_unseen,
    only_job_may_see,
    sets_model_cache,
    warn_of_other_environment,
)
from hpctrain.slurm.resources import SlurmResources, check, early_signal_warning, first_element, this_python
from hpctrain.slurm.sbatch_flags import check_total_gpus, with_our_flags
from hpctrain.slurm.script import code_dir, log_pattern, render
from hpctrain.slurm.site import Site, add_site_flags, site_of
from hpctrain.slurm.sizing import cores_per_rank, show_account, with_gpu_needs, with_gpus_and_ranks
from hpctrain.slurm.submission import enqueue, submit_and_follow
from hpctrain.sweep.grid import Grid, add_sweep_flags
from hpctrain.sweep.submission import as_sweep, one_run

_DATA_PATHS = ("path", "test_path")
_DESCRIPTION = """\
Check a job, and put it into Slurm's queue:

  python -m hpctrain.submit jobs/digits_cnn.toml --nodes 4 --ranks-per-node 8 --time 2:00:00 training.epochs=50

A script for torchrun, or with hpctrain.Run or fit, comes last, after --, with its arguments; -- -m MODULE works too:

  python -m hpctrain.submit --nodes 4 checkpoint.keep=5 -- rain.py --lr 3e-4

The usual flags of sbatch work too, such as -N, -t, -p, -A, --ntasks-per-node, --mem and --qos.
With --over the job is a sweep, whose runs share its nodes: see docs/sweeps.md.
"""
_EPILOG = """\
Exit codes: 0 submitted; 2 bad input, or refused by Slurm. With --follow: that of the job.
With --doctor: 0 if everything works, else 2.
See docs/slurm.md."""


@reporting_errors
def main(arguments: Sequence[str] | None = None) -> int:
    """Submit a job; return the exit code."""
    own, user_script = split_script(sys.argv[1:] if arguments is None else arguments)
    given = _parser().parse_intermixed_args(with_our_flags(own))
    check_total_gpus(own, given.gpus_per_node, given.nodes)
    site = _site(given)
    if given.doctor:
        user_script = as_doctor_job(given, site, user_script)
    batch, job = _batch(given, site, user_script)
    if given.doctor:
        batch = with_sizes(batch, site)
    batch = with_gpu_needs(
        _with_job_text(batch), site, asks_slurm=not given.dry_run, may_add_cores=not given.cores_per_rank
    )
    batch = replace(batch, opens_log=not given.dry_run and queue.needs_log_folder())
    while batch.snapshot and job.run.dir and os.path.lexists(code_dir(Path(job.run.dir), batch.submission)):
        batch = replace(batch, submission=batch.submission + 1)
    script = render(batch, site)
    if given.dry_run or not (given.doctor or sys.stdout.isatty()):
        say(script, end="")
    show_account(batch, site, job.cpu_setting, f"each start of {'an element' if batch.array else 'this job'} holds")
    _warn(early_signal_warning(batch))
    _warn(user_script.warning() if user_script and not given.doctor else "")
    if any(option.startswith("--signal") for option in site.options):
        _warn("the option --signal has no effect: the script needs its own; set its time with --warn-seconds")
    if "--no-requeue" in site.options and not batch.chain:
        _warn("with --no-requeue, the run ends at the time limit; --chain N continues it in further jobs")
    if given.dry_run:
        if batch.chain > 1:
            _warn(f"this is the first of {batch.chain} jobs; the others follow by --dependency=afterany")
        return 0
    with batch.access.umask():
        if given.doctor:
            return run_doctor_job(lambda: enqueue(batch, site, script), site.poll_seconds, given.follow)
        project = ProjectFiles(batch, site.setup, texts_in([job.task.model_dump(), job.model.model_dump()]))
        return submit_and_follow(batch, site, script, project, given.follow)


def _warn(text: str) -> None:
    if text:
        say(f"hpctrain: {text}", file=sys.stderr)


def _parser() -> Parser:
    parser = Parser("python -m hpctrain.submit", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("job", nargs="*", metavar="JOB.toml section.key=value", help="as for python -m hpctrain.train")
    size = parser.add_argument_group("resources")
    size.add_argument("--nodes", type=positive, default=1, metavar="N")
    size.add_argument("--ranks-per-node", type=positive, metavar="N", help="default: one for each GPU, else one")
    size.add_argument(
        "--cores-per-rank",
        type=positive,
        metavar="N",
        help="default: a share of the site's cores_per_node, as of its GPUs; else run.threads, else 4 for each GPU",
    )
    size.add_argument("--gpus-per-node", type=count, metavar="N", help="default: the site's, for a job on GPUs")
    size.add_argument("--time", default="", help="time limit in Slurm's notation: 2:00:00, 1-12; 0: none")
    failures = parser.add_argument_group("after a failure")
    failures.add_argument(
        "--spare-nodes", type=count, default=0, metavar="N", help="further nodes, which replace lost ones"
    )
    failures.add_argument(
        "--min-ranks",
        type=positive,
        default=0,
        metavar="M",
        help="with fewer left, requeue (default: 1; all for an unchanged script)",
    )
    failures.add_argument(
        "--restarts", type=count, metavar="K", help="the most (default: any number, while there is progress)"
    )
    failures.add_argument("--standby", action="store_true", help="keep the next launch waiting, with its imports done")
    where = parser.add_argument_group("where")
    add_site_flags(where)
    where.add_argument("--container", default="", metavar="IMAGE", help="run in this Apptainer or Singularity image")
    when = parser.add_argument_group("job")
    when.add_argument("--array", default="", help="e.g. 0-9%%2; %%a in a setting is the number of the element")
    when.add_argument("--dependency", default="", help="e.g. afterok:1234")
    when.add_argument(
        "--chain", type=positive, default=0, metavar="N", help="N jobs that continue each other, instead of requeuing"
    )
    when.add_argument("--mail", default="", metavar="ADDRESS", help="notify when it ends, fails or is requeued")
    when.add_argument(
        "--warn-seconds",
        type=positive,
        default=0,
        metavar="N",
        help="time for a last checkpoint before the limit (default: 120; less for jobs under 5 minutes)",
    )
    when.add_argument(
        "--snapshot", action="store_true", help="freeze the current code and settings against later edits"
    )
    when.add_argument("--dry-run", action="store_true", help="print the script, and exit")
    when.add_argument("--follow", action="store_true", help="show the log, and exit with the exit code of the job")
    when.add_argument(
        "--doctor", action="store_true", help="test the site profile with a short job, and print what works"
    )
    add_sweep_flags(parser)
    return parser


def _site(given: argparse.Namespace) -> Site:
    site = site_of(given)
    if not given.container:
        return site
    if given.enter:
        raise InputError("--container is shorthand for --enter: omit one of them")
    check_image(given.container)
    return site.model_copy(update={"enter": ""})


def _batch(given: argparse.Namespace, site: Site, script: UserScript | None) -> tuple[SlurmResources, Job]:
    """The checked resources of the job, and its settings; of a sweep, those that need the most. Raises InputError."""
    if given.follow and given.array:
        raise InputError("--follow shows one job, but --array starts several: omit one of them")
    if given.chain and given.array:
        raise InputError("--chain continues one run, but --array starts several: omit one of them, or use --over")
    if given.snapshot and given.dry_run:
        raise InputError("--snapshot copies the code for a job, but --dry-run does not start one: omit one of them")
    request = parse(script.settings(given.job) if script else given.job)
    first = _of_first_element(request.overrides, given.array)
    element = first_element(given.array) if given.array else ""
    grid = None
    if given.over or given.out or given.ranks_per_run:
        grid = Grid(given, script, lambda path: only_job_may_see(path, given.container, site))
        job = max((point.job for point in grid.points), key=_needs)
    else:
        job = _job(request.job, first, script, element, given.container, site)
    refuse_credentials(request.overrides, "a batch script")
    _ = job.run.access.gid  # refuses a wrong group
    overrides = [setting for setting in request.overrides if not setting.startswith("run.dir=")]
    has_own_python = bool(given.container) or site.names_python
    batch = SlurmResources(
        name=job.run.name,
        job=request.job or "",
        overrides=(*overrides, *([f"run.dir={job.run.dir}"] if job.run.dir else [])),
        nodes=given.nodes,
        ranks_per_node=given.ranks_per_node or 0,
        time=given.time,
        warn_seconds=given.warn_seconds,
        array=given.array,
        dependency=given.dependency,
        mail=given.mail,
        container=given.container,
        python="python" if has_own_python else this_python(),
        conda_programs="" if has_own_python else conda_programs(site),
        log=str(log_pattern(job.run.name, given.array, site)),
        snapshot=given.snapshot,
        script=script,
        host_python=sys.executable if has_own_python else "",
        spare_nodes=given.spare_nodes,
        min_ranks=given.min_ranks,
        restarts=given.restarts,
        standby=given.standby,
        chain=given.chain,
        access=_access_of(job),
    )
    batch = with_gpus_and_ranks(
        batch, site, given.gpus_per_node, job.parallel, needs_gpus=job.needs_gpus, cpu_setting=job.cpu_setting
    )
    batch = replace(batch, cores_per_rank=given.cores_per_rank or cores_per_rank(batch, site, job.run.threads))
    if given.container:
        jobs = [point.job for point in grid.points] if grid else [job]
        # An element of an array has other paths than the first, below the same folder.
        patterns = [setting.partition("=")[2] for setting in request.overrides if "%a" in setting]
        settings = [str(Path(batch.log).parent), site.scratch, request.job, given.out, *patterns]
        settings += [each.model_dump() for each in jobs]
        data = [[each.data.path, each.data.test_path, each.data.mix, each.model.pretrained] for each in jobs]
        arguments = [point.arguments for point in grid.points] if grid else []
        batch = replace(batch, binds=tuple(folders_to_bind(named_paths(settings, [data, arguments], script))))
    warn_of_other_environment(batch, site)
    if grid:
        return _checked_sweep(as_sweep(batch, grid, given), grid, site), job
    if script is None:
        check(batch, job.run, job.parallel)
        _ask_as_ranks_do(job, batch, site)
        return batch, job
    check(batch, job.run, job.parallel.model_copy(update={"data": 0}))  # the script may set further axes
    check_script(script, batch, site)
    check_key(job.checkpoint, has_this_python=is_this_python(batch, site))
    check_installed(job.run.metrics_to if has_these_packages(batch, site) else ())
    return batch, job


def _needs(job: Job) -> tuple[bool, bool, int]:
    return job.needs_gpus, not job.cpu_setting, job.run.threads


def _checked_sweep(batch: SlurmResources, grid: Grid, site: Site) -> SlurmResources:
    share = one_run(batch, grid)
    if grid.script:
        check_script(grid.script, batch, site)
    grid.check(lambda job: _ask_as_ranks_do(job, share, site), has_this_python=has_these_packages(batch, site))
    check(share, grid.run, grid.points[0].job.parallel.model_copy(update={"data": 0}))
    for warning in grid.warnings():
        _warn(warning)
    return batch


def _with_job_text(batch: SlurmResources) -> SlurmResources:
    if not batch.job or batch.snapshot:  # a snapshot has a copy of the file
        return batch
    try:
        return replace(batch, job_text=text_for_script(batch.job))
    except InputError as reason:
        _warn(
            f"the batch script has no copy of {batch.job}: {reason}. Each start reads the file, so leave it unchanged "
            "until the job has ended, or use --snapshot"
        )
        return batch


def _job(
    file: str | None, settings: Sequence[str], script: UserScript | None, element: str, image: str, site: Site
) -> Job:
    """As the ranks will decide it, with the directory of the Slurm job as run.dir; none for a new one."""
    command = Command(Path(file) if file else None, [f"run.name={script.name}", *settings] if script else settings)
    source = command.source()
    request = StartRequest.of(command, source)
    directory = request.run.dir
    if not directory and request.run.resume == "auto":
        directory = _newest_job_dir(request, Path(site.scratch) / RUNS, element)
    paths = {key: source.value(f"data.{key}") for key in _DATA_PATHS}
    if script:
        job = script.partial_job(settings)
    elif unseen := {key: path for key, path in paths.items() if only_job_may_see(path, image, site)}:
        _warn(note_on_unseen(str(next(iter(unseen.values())))))
        job = job_of(source, is_complete=False)
        job = job.model_copy(update={"data": job.data.model_copy(update=unseen)})  # variables have other values here
    elif directory:
        decided = [*settings, f"run.dir={Path(directory, element)}"]
        load = partial(load_continued, file, decided, by_mpi=True, orders=Orders())
        try:
            job = load().job
        except EnvironmentProblem:
            if not (image or site.names_python):
                raise
            job = load(asks_backup=False).job  # only the ranks may have the client of its store
    else:
        job = load_continued(file, settings if request.checkpoint else [*settings, "run.resume=no"], by_mpi=True).job
    return job.model_copy(update={"run": job.run.model_copy(update={"dir": directory})})


def _access_of(job: Job) -> Access:
    """The log of a resumed run is as open as that run."""
    run_dir = RunDir(Path(job.run.dir))
    if job.run.dir and run_dir.job.exists() and run_dir.has_checkpoint:
        return kept_access(job, [run_dir.path, run_dir.job])
    return new_access(job)


def _newest_job_dir(request: StartRequest, runs: Path, element: str) -> str:
    """For run.resume=auto; empty if there is no run to resume."""
    run = RunSearch(request).newest_in(runs / request.run.name, element)
    if run is None:
        return ""
    number = (read_json_object(run.path / LOCK) or {}).get("slurm_job")
    with suppress(EnvironmentProblem):
        state = queue.look(queue.JobId(str(number))) if number and run.status != "completed" else None
        if state and not state.is_over and state.state != "COMPLETING":
            _warn(f"job {number} is still training the newest run, {run.path}, so this job begins a new one")
            return ""
    _warn(f"run.resume=auto: the job resumes the run in {run.path}")
    return str(run.path.parent if element else run.path)


def _ask_as_ranks_do(job: Job, batch: SlurmResources, site: Site) -> None:
    """Run the checks that the ranks run at their start, as far as possible here."""
    if find_spec("numpy") is None:
        return  # a module of the site provides it
    from hpctrain.train.preflight import check_files, check_packages

    is_that_of_the_job = is_this_python(batch, site)
    try:
        if not any(only_job_may_see(getattr(job.data, key), batch.container, site) for key in _DATA_PATHS):
            check_files(job, batch.nodes * batch.ranks_per_node, batch.nodes)
    except EnvironmentProblem:
        if is_that_of_the_job:
            raise
    if is_that_of_the_job:
        check_packages(job, on_gpus=Account.of(batch, site).has_gpus)
    if job.model.pretrained and not (job.checkpoint.keep_base and RunDir(Path(job.run.dir)).kept_bases()):
        from hpctrain.pretrained.hub import fetch_before_job

        for_images = job.data.source == "images"
        _warn(fetch_before_job(job.model, for_images=for_images, has_other_cache=sets_model_cache(site)))


def _of_first_element(overrides: Sequence[str], array: str) -> list[str]:
    """The settings as the first element of an array has them; all of them without an array."""
    number = first_element(array) if array else "%a"
    return [setting if setting.startswith("run.dir=") else setting.replace("%a", number) for setting in overrides]


if __name__ == "__main__":
    sys.exit(main())
