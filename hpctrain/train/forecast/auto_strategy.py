"""`parallel.strategy=auto` at the start of a job: the forecasts, and then the trial of the two best candidates."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from statistics import median
from typing import Any

import numpy as np

from hpctrain.arrays.freed_memory import freeing_everything, keep_freed_memory
from hpctrain.arrays.global_generators import generators_kept
from hpctrain.base.formatting import duration, size
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.errors import InputError, MemoryShortage
from hpctrain.job.settings import Job
from hpctrain.layout.mesh import Mesh
from hpctrain.parallel.plan import Plan
from hpctrain.run.gpu import use_gpu
from hpctrain.run.run import Run
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import Votes
from hpctrain.train.forecast.choose_strategy import StrategyChoice, StrategyOption, choose_together
from hpctrain.train.forecast.memory_check import agreed_room, size_check
from hpctrain.train.free_memory import free_bytes
from hpctrain.train.job_task import JobTask
from hpctrain.train.step import JobStep

_WARM_UP = 2  # steps that allocate memory and open connections
_FEWEST_STEPS, _MOST_STEPS, _TURN_SECONDS = 3, 25, 0.4  # of a turn, after the warm-up
_CLEAR = 1.5  # ratio of the steps above which one turn of each decides
_MARGIN = 1.05  # ratio that overrules the forecast, so that noise rarely changes the choice between two starts

OpenStep = Callable[[StrategyOption], AbstractContextManager[Callable[[], object]]]
"""Context in which a candidate exists; it gives a function that makes a step. All ranks."""


def choose_strategy(job: Job, run: Run, task: JobTask, data: Any, mesh: Mesh) -> StrategyChoice:
    """The same choice on every rank. All ranks; `data` were opened for `mesh`."""
    world = run.world
    with task.workload(job, data) as workload:

        def choose() -> StrategyChoice:
            fits = size_check(job, workload.train, mesh, agreed_room(job.parallel, world, run.checkpoint))
            return choose_together(job, workload, fits)

        try:
            choice = choose()
        except MemoryShortage:  # only rank 0 checks the model, but all must give up the decoded copy
            copy = getattr(data, "decoded_copy", None)
            if not (copy and copy.spare_bytes):
                raise
            run.note(copy.give_way())
            choice = choose()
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
        if class_weights := part.engine.class_weights:
            class_weights.begin_step(batch.targets, run.world)
        timer = StepTimer(run.world.traffic)
        try:
            yield partial(JobStep(part.engine, part.synchronizer, timer).run, batch, 0.0, Votes())
        except Exception as error:
            error.add_note(f"This was in a trial of {option}, which parallel.trial_seconds=0 skips")
            raise


class NoTrial(Exception):
    """Raised on all ranks; the text completes "because"."""


@dataclass(frozen=True)
class StrategyTrial:
    """All ranks time real steps of two candidates whose forecasts overlap.

    Ranks decide only by numbers on which they have agreed, so all make the same steps and the same choice.

    Attributes:
        most_seconds: after these, no further model is built and no further step begins.
        free_bytes: of a rank; the same on all.
        is_stopped: whether this rank was asked to stop.
    """

    world: Group
    open_step: OpenStep
    most_seconds: float
    free_bytes: float
    is_stopped: Callable[[], bool]
    clock: Callable[[], float] = time.perf_counter

    def decide(self, choice: StrategyChoice) -> StrategyChoice:
        """The faster of `choice.taken` and its rival; without a result, the former. All ranks."""
        if choice.rival is None:
            return choice
        pair, begin = (choice.taken, choice.rival), self.clock()
        steps: tuple[list[float], list[float]] = [], []
        try:
            self._check_bounds(pair)
            for order in ((0, 1), (1, 0)):  # so that a drift of the machine's speed affects both
                for index in order:
                    self._agree(begin)
                    with freeing_everything():
                        steps[index].extend(self._turn(pair[index], begin))
                if max(map(median, steps)) > _CLEAR * min(map(median, steps)):
                    break
        except NoTrial as ended:
            if not all(steps):
                return replace(choice, reason=f"{choice.reason}. It was not timed against {pair[1]}, because {ended}")
        seconds = [median(times) for times in steps]
        winner = int(seconds[0] > _MARGIN * seconds[1])
        reason = (
            f"in a trial its step took {duration(seconds[winner])}, and that of {pair[1 - winner]} "
            f"{duration(seconds[1 - winner])} (parallel.trial_seconds=0 skips the trial)"
        )
        timed = dict(zip(map(str, pair), seconds, strict=True))
        return replace(choice, taken=pair[winner], rival=pair[1 - winner], reason=reason, timed=timed)

    def _check_bounds(self, pair: Sequence[StrategyOption]) -> None:
        seconds = (_WARM_UP + _FEWEST_STEPS) * sum(option.step.seconds for option in pair)
        if seconds > self.most_seconds:
            raise NoTrial(f"that takes about {duration(seconds)}, and parallel.trial_seconds is {self.most_seconds:g}")
        if (needed := max(map(_trial_bytes, pair))) > self.free_bytes:
            raise NoTrial(f"a rank needs {size(needed)} for that, and has {size(self.free_bytes)}")

    def _turn(self, option: StrategyOption, begin: float) -> list[float]:
        """Seconds of some steps, each on its slowest rank."""
        times: list[float] = []
        with self.open_step(option) as step:
            try:
                self._agree(begin)
                while not _are_enough(times[_WARM_UP:]):
                    start = self.clock()
                    step()
                    times.append(self._agree(begin, self.clock() - start))
                return times[_WARM_UP:]
            except NoTrial as ended:  # the context only closes a candidate without an exception
                reason = str(ended)
        raise NoTrial(reason)

    def _agree(self, begin: float, seconds: float = 0.0) -> float:
        """The largest `seconds` of any rank. Raises NoTrial if one of them must end the trial."""
        own = np.array([seconds, self.clock() - begin, self.is_stopped()], np.float64)
        slowest, elapsed, is_stopped = self.world.all_reduce(own, Op.MAX)
        if is_stopped:
            raise NoTrial("the run was asked to stop")
        if elapsed > self.most_seconds:
            raise NoTrial(f"that takes longer than parallel.trial_seconds={self.most_seconds:g}")
        return float(slowest)


def _are_enough(times: Sequence[float]) -> bool:
    return len(times) >= (_FEWEST_STEPS if sum(times) >= _TURN_SECONDS else _MOST_STEPS)


def _trial_bytes(option: StrategyOption) -> float:
    """Closing a candidate gathers its weights and their state, and copies them once."""
    state = sum(block.weight_bytes + block.optimizer_bytes + block.frozen_bytes for block in option.step.costs)
    return option.memory_bytes + 2 * state * option.step.mesh.axes["tensor"]
