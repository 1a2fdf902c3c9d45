"""`python -m hpctrain.train [JOB.toml] [section.key=value ...]`: train a model with all ranks of the job."""

from __future__ import annotations

import atexit
import contextlib
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from hpctrain.arrays.freed_memory import keep_freed_memory
from hpctrain.base.importing import importing
from hpctrain.base.printable import say
from hpctrain.errors import HpctrainError, Preempted, StoreUnavailableError
from hpctrain.job.command_line import ParsedArguments, parse
from hpctrain.launch.environment import LOCAL, Launcher, detect_launcher
from hpctrain.launch.fast_exit import fast_exit
from hpctrain.launch.hash_seed import restart_with_hash_seed
from hpctrain.resilience.fatal import end_world, refuse

if TYPE_CHECKING:
    from hpctrain.job.settings import Job
    from hpctrain.launch.world import World
    from hpctrain.run.start.loaded_job import LoadedJob
    from hpctrain.services.stage.staged import StagedCopies


def main(argv: Sequence[str] | None = None) -> int:
    """Run a job; returns the exit code: 0 success, 2 wrong input, 75 preempted and resumable, 1 any other error."""
    launcher = detect_launcher()
    prints = launcher.rank == 0
    try:
        request = parse(sys.argv[1:] if argv is None else argv)
    except HpctrainError as error:
        return refuse(error, prints)
    if request.help or request.version:
        if prints:
            with contextlib.suppress(BrokenPipeError):  # `| head` closes the pipe when it has read enough
                say(_information(request))
        return 0
    return _train(request, launcher)


def _information(request: ParsedArguments) -> str:
    if request.help:
        from hpctrain.job.help import train_help

        return train_help(topic=request.job)
    from hpctrain.version import __version__

    return f"hpctrain {__version__}"


def _train(request: ParsedArguments, launcher: Launcher) -> int:
    with importing():
        from hpctrain.train.deferred_backup import DeferredBackup

    backup = DeferredBackup(lambda asks: _load(request, launcher, asks_backup=asks))
    try:
        loaded: LoadedJob | HpctrainError = backup.before_joining(launcher.size)
    except HpctrainError as error:
        loaded = error
    job = loaded if isinstance(loaded, HpctrainError) else loaded.job
    if not isinstance(job, HpctrainError) and _wants_ranks(job, launcher):
        code = _start_ranks(job, launcher)
        return _train(request, detect_launcher()) if code is None else code
    try:
        with importing():
            from hpctrain.launch.world import join  # imports NumPy, which must find its threads in the environment

        if isinstance(job, HpctrainError):
            world = join()
        else:
            comm = job.comm
            stalls = comm.stall_seconds, comm.stall_action
            world = join(_threads(job), comm.tuning_file, comm.device_path, *stalls, thread_level=comm.thread_level)
    except HpctrainError as error:
        return refuse(error, launcher.rank == 0)
    # A job file may exist on some nodes only: then all ranks refuse it, so that none waits.
    for refused in world.group.comm.gather_objects(job if isinstance(job, HpctrainError) else None):
        if refused is not None:
            return refuse(refused, world.group.rank == 0)
    assert not isinstance(loaded, HpctrainError)
    try:
        loaded = backup.after_joining(loaded, world.ranks)
        job = loaded.job
        _agree(job, world)
    except HpctrainError as error:
        return refuse(error, world.group.rank == 0)
    staged = _stage(job, world)
    with importing():
        from hpctrain.train.run import run_job, run_of

    keep_freed_memory()
    run = run_of(job, world)
    try:
        run_job(run, loaded, staged)
    except BaseException as failure:
        if isinstance(failure, StoreUnavailableError) and failure.is_everywhere:
            return refuse(failure, world.group.rank == 0)
        run_dir = run.session.run_dir
        end_world(failure, world.group.comm, run_dir.rank_log(world.group.rank) if run_dir else None)
    return Preempted.exit_code if run.summary["status"] == "preempted" else 0


def _threads(job: Job) -> int:
    """The number of threads, which must not depend on the number of ranks, because it determines how sums are divided
    and so their bits.
    """
    return job.run.threads or int(job.training.reproducible)


def _wants_ranks(job: Job, launcher: Launcher) -> bool:
    """Whether this process must start the ranks of a job, and is not one of them."""
    return job.run.local_ranks > 0 and (launcher.name, launcher.size) != (LOCAL, job.run.local_ranks)


def _start_ranks(job: Job, launcher: Launcher) -> int | None:
    """Run this same command as several ranks; returns the exit code of the job, and None in a forked rank."""
    from hpctrain.launch.local_launch import start_local_ranks
    from hpctrain.launch.mismatch import check_local_launch
    from hpctrain.train.imports import imports_of_job

    size = job.run.local_ranks
    try:
        check_local_launch(launcher, size)
        return start_local_ranks(sys.orig_argv[1:], size, imports_of_job(job.run, job.model.engine), _threads(job))
    except HpctrainError as error:
        return refuse(error, launcher.rank == 0)


def _load(request: ParsedArguments, launcher: Launcher, *, asks_backup: bool) -> LoadedJob:
    from hpctrain.launch.supervision import current_orders
    from hpctrain.run.start.load import load_continued

    loaded = load_continued(
        request.job,
        request.overrides,
        launcher.size if launcher.launched else None,
        by_mpi=launcher.launched and launcher.name != LOCAL,
        orders=current_orders(),
        asks_backup=asks_backup,
    )
    if launcher.rank == 0:  # only rank 0 writes metrics
        from hpctrain.run.start.choose_services import check_installed

        check_installed(loaded.job.run.metrics_to)
    return loaded


def _agree(job: Job, world: World) -> None:
    """Raise ModelError, on all ranks, if they have read different settings. All ranks.

    A node may still see an older version of a job file. Then ranks would train on the wrong samples, or wait for each
    other.
    """
    from hpctrain.parallel.checks.agreement import agree

    tables = job.model_dump(exclude={"run": {"device", "threads"}})  # these may differ between ranks
    settings = {(f"{table}.{key}", "value"): repr(its) for table, keys in tables.items() for key, its in keys.items()}
    agree(world.group, lambda: settings)


def _stage(job: Job, world: World) -> StagedCopies | None:
    """Copy packages and data to the nodes before they are imported and read. All ranks."""
    if job.run.stage == "none":
        return None
    from hpctrain.services.stage.imports import import_from
    from hpctrain.services.stage.stage import Roots, stage

    staged = stage(world.comm, job.run, Roots.of(job.data, job.model.engine))
    # runs after functions registered later, because torch may import more modules at the end
    atexit.register(staged.release)
    import_from(staged.local)
    world.startup.end("stage")
    return staged


if __name__ == "__main__":
    restart_with_hash_seed()
    fast_exit(main())
