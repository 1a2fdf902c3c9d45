"""`parallel.strategy=auto` at the start of a job: the forecasts, and then the trial of the two best candidates."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from hpctrain.arrays.freed_memory import keep_freed_memory
from hpctrain.arrays.global_generators import generators_kept
from hpctrain.errors import InputError
from hpctrain.job.settings import Job
from hpctrain.layout.mesh import Mesh
from hpctrain.parallel.plan import Plan
from hpctrain.run.gpu import use_gpu
from hpctrain.run.run import Run
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import Votes
from hpctrain.train.forecast.choose_strategy import StrategyChoice, StrategyOption, choose_together
from hpctrain.train.forecast.memory_check import agreed_room, size_check
from hpctrain.train.forecast.strategy_trial import NoTrial, StrategyTrial
from hpctrain.train.free_memory import free_bytes
from hpctrain.train.job_task import JobTask
from hpctrain.train.step import train_step


def choose_strategy(job: Job, run: Run, task: JobTask, data: Any, mesh: Mesh) -> StrategyChoice:
    """The same choice on every rank. All ranks; `data` were opened for `mesh`."""
    world = run.world
    with task.workload(job, data) as workload:
        choice = choose_together(job, workload, size_check(job, workload.train, mesh, agreed_room(job.parallel, world)))
        weights = workload.release_weights()
    if not (choice.rival and job.parallel.trial_seconds):
        return choice
    if weights:
        gc.collect()
    is_kept = any(world.comm.gather_objects(any(reference() is not None for reference in weights)))

    @contextmanager
    def open_step(option: StrategyOption) -> Iterator[Callable[[], object]]:
        if is_kept:
            raise NoTrial("your code keeps the model or some of its weights, and a trial needs a new one")
        keep_freed_memory()  # an earlier candidate with sharded parameters has switched that off
        with generators_kept(), _candidate(option, run, task, data) as step:
            yield step

    free = min(choice.free_bytes, *world.comm.gather_objects(free_bytes(world.local_size)))
    sent = world.traffic.bytes_sent
    trial = StrategyTrial(world, open_step, job.parallel.trial_seconds, free, lambda: bool(run.stop_request))
    choice = trial.decide(choice)
    world.traffic.bytes_sent = sent
    gc.collect()
    keep_freed_memory()
    if gpu := use_gpu(job.model.engine, job.run.device, world):
        gpu.release()
    return choice


@contextmanager
def _candidate(option: StrategyOption, run: Run, task: JobTask, data: Any) -> Iterator[Callable[[], object]]:
    """It is not compiled, because the time of that has no bound."""
    job = option.job.model_copy(update={"training": option.job.training.model_copy(update={"compile": False})})
    with ExitStack() as stack:
        try:
            part, batch = stack.enter_context(
                task.trial(job, data, Plan.fit(job.parallel, run.world.size), option.step)
            )
        except InputError as error:
            raise NoTrial(str(error)) from None
        if class_weights := getattr(part.engine, "class_weights", None):
            class_weights.begin_step(batch.targets, run.world)
        timer = StepTimer(run.world.traffic)
        try:
            yield lambda: train_step(part.engine, part.synchronizer, batch, 0.0, timer, Votes())
        except Exception as error:
            error.add_note(f"This was in a trial of {option}, which parallel.trial_seconds=0 skips")
            raise
