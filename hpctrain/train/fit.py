"""`hpctrain.fit`: runs the job of a task from Python."""

from __future__ import annotations

import gc
import signal
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from traceback import walk_stack
from typing import Any
from weakref import WeakSet

from hpctrain.base.user_functions import find_function
from hpctrain.errors import HpctrainError, ModelError, Preempted, SettingsError
from hpctrain.job.command_line import parse
from hpctrain.launch.cores import set_threads
from hpctrain.launch.environment import detect_launcher, given_settings
from hpctrain.launch.supervision import current_orders
from hpctrain.launch.world import init, joined, joined_world
from hpctrain.resilience.fatal import end_world_on_exceptions
from hpctrain.resilience.stop_request import SIGNALS
from hpctrain.run.following.loop_values import loop_values
from hpctrain.run.run import Run
from hpctrain.run.start.choose_services import check_installed
from hpctrain.run.start.load import load_command
from hpctrain.run.start.loaded_job import LoadedJob
from hpctrain.run.start.request import Command
from hpctrain.torch_support import kernels
from hpctrain.train.deferred_backup import DeferredBackup
from hpctrain.train.run import run_job, run_of
from hpctrain.train.task import Task, arguments_of

_RUNS: WeakSet[Run] = WeakSet()  # of earlier calls


@dataclass(frozen=True)
class FitResult:
    """What `hpctrain.fit` returns when the training is complete.

    Attributes:
        model: the trained model. That of a task is still distributed: see `predict`, `state_dict` and `close`. Of a
            built-in model, it is this rank's part: `load_model` returns the whole one. With `training.ema` it has the
            averaged weights, which are the weights that were validated.
        summary: the content of summary.json.
        dir: the run directory.
    """

    model: Any
    summary: dict[str, Any] = field(repr=False)
    dir: Path


def fit(task: Task | str | Path, *settings: str) -> FitResult:
    """Train a task or a job file from Python, as `python -m hpctrain.train` does. Every rank must call it.

    If the run is asked to stop, for example by SIGUSR1, it saves a checkpoint and exits the script with code 75. In a
    notebook it raises KeyboardInterrupt instead of exiting.

    Args:
        task: a `Task`, or the path of a job file, as in `fit("houses.toml", "optimizer.lr=0.01")`.
        settings: texts of the form "section.key=value". After a `Task`, the first may be the path of a job file.
            Settings in the environment variable HPCTRAIN_SETTINGS take precedence.

    Returns:
        A `FitResult`, with the trained model, the summary and the run directory.

    Raises:
        InputError: if the settings, the task or the data are wrong. A subclass, such as SettingsError, tells which.

    Example:
        result = hpctrain.fit(
            Classifier(),  # from the example of Task
            "training.epochs=2",
            "run.dir=runs/classifier",
            "run.resume=auto",
        )
        print(result.summary["status"], result.dir)
    """
    if any(frame.f_code is find_function.__code__ for frame, _ in walk_stack(sys._getframe())):
        raise ModelError(
            'the module of the task calls hpctrain.fit() on import: put that under `if __name__ == "__main__":`'
        )
    if _RUNS:  # each is in a cycle with its model, and a full GPU starts no collection
        gc.collect()
    run_dir, num_frozen = None, gc.get_freeze_count()
    handlers = {number: signal.getsignal(number) for number in SIGNALS}
    try:
        loaded = _load(replace(_command(task, settings), loops=loop_values()))
        world, job = joined_world(), loaded.job
        if threads := job.run.threads or int(job.training.reproducible):
            set_threads(threads)
            world = replace(world, threads=threads)
        if job.training.ema:
            loaded = replace(loaded, notes=(*loaded.notes, "fit() returns the averaged weights"))
        run = run_of(job, world)
        _RUNS.add(run)
        try:
            trainer = run_job(run, loaded, task=task if isinstance(task, Task) else None)
        finally:
            run_dir = run.session.run_dir
            if gc.get_freeze_count() > num_frozen:  # `importing` torch has frozen the run, which refers to the model
                gc.unfreeze()
            if _is_interactive() and run.stop_request:  # which leaves signals ignored, for a process that ends
                for number, handler in handlers.items():
                    signal.signal(number, handler or signal.SIG_DFL)
    except HpctrainError:
        comm = joined_world().comm
        if not _is_interactive():
            end_world_on_exceptions(comm, run_dir.rank_log(comm.rank) if run_dir else None)
        raise
    if run.summary["status"] == "preempted":
        if _is_interactive():
            raise KeyboardInterrupt(f'to resume, call fit() with "run.dir={run.dir}", "run.resume=auto"')
        sys.exit(Preempted.exit_code)
    if trainer.average:
        trainer.average.move_to_model()
    return FitResult(trainer.engine.module, run.summary, run.dir)


def _is_interactive() -> bool:
    """Whether this is a notebook or a prompt without other ranks, which must outlive a failed or stopped run."""
    return hasattr(sys, "ps1") and joined_world().group.size == 1


def _command(task: Task | str | Path, settings: tuple[str, ...]) -> Command:
    """The command that the arguments of `fit` stand for."""
    if others := [setting for setting in settings if not isinstance(setting, str | Path)]:
        raise SettingsError(f'a setting is a text such as "training.epochs=3", not {others[0]!r}')
    own = [*map(str, settings)]
    of_init = kernels.chosen_settings()
    outer = given_settings()
    if isinstance(task, str | Path):
        request = parse([str(task), *own, *outer])
        if not request.job:
            raise SettingsError(f'hpctrain.fit() needs a task or a job file before the setting "{task}"')
        file, overrides = Path(request.job), [*of_init, *parse(own).overrides]
        return Command(file, parse(outer).overrides, overrides, task=file.stem, orders=current_orders())
    if not isinstance(task, Task):
        advice = f"create one, {task.__name__}()" if isinstance(task, type) else "derive its class from hpctrain.Task"
        raise ModelError(f"hpctrain.fit() needs a task, and got a {type(task).__name__}: {advice}")
    request, kind = parse([*own, *outer]), type(task)
    module = kind.__module__
    if module == "__main__" and hasattr(sys.modules[module], "__file__"):  # the cells of a notebook have no file
        module = Path(sys.argv[0]).stem
    if not (module.isascii() and all(map(str.isidentifier, module.split(".")))):  # such as train-v2.py
        module = "__main__"
    name = [] if request.job else [f"run.name={kind.__name__.strip('_').lower()}"]
    return Command(
        job_file=Path(request.job) if request.job else None,
        outer=parse(outer).overrides,
        own=[f"task.factory={module}:{kind.__name__}", *name, *of_init, *parse(own).overrides],
        task=kind.__name__,
        arguments=arguments_of(task),
        orders=current_orders(),
    )


def _load(command: Command) -> LoadedJob:
    """The job that rank 0 reads. All ranks."""
    if joined() is None:  # these settings only have an effect in the first call
        backup = DeferredBackup(lambda asks: load_command(command, asks_backup=asks))
        first = backup.before_joining(detect_launcher().size)
        comm = first.job.comm
        init(comm.tuning_file, device_path=comm.device_path, thread_level=comm.thread_level)
        backup.after_joining(first, joined_world().ranks)
    world = joined_world()

    def load() -> LoadedJob:
        loaded = load_command(command, world.group.size, by_mpi=True)
        check_installed(loaded.job.run.metrics_to)
        if loaded.job.run.local_ranks or loaded.job.run.stage != "none":
            raise SettingsError(
                "run.local_ranks and run.stage only work with python -m hpctrain.train; start the ranks of a script "
                "with mpirun, srun, or python -m hpctrain.local -n 4 script.py"
            )
        return loaded

    return world.ranks.once(load)
