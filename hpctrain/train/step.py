"""What a job does around the passes of `assembly/step.py`: the update, evaluations, and losses that are not finite."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from itertools import count, groupby, takewhile
from operator import attrgetter
from typing import Any

from hpctrain.assembly.step import StepPasses
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.data.batch import Batch
from hpctrain.data.loader import Loader
from hpctrain.errors import NonFiniteLossError
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import AgreedVotes, Votes, are_losses_finite
from hpctrain.train.engines.engine import Engine
from hpctrain.train.job_task import TrainingData
from hpctrain.train.outputs import Observer, SampleOutputs
from hpctrain.train.step_sums import StepSums

ADVICE = "Try a smaller optimizer.lr, or set training.clip_norm"
"""Advice for a loss or a gradient that is not finite."""


def train_step(
    engine: Engine,
    synchronizer: Synchronizer,
    batch: Batch,
    learning_rate: float,
    timer: StepTimer,
    votes: Votes,
    wants_end: Callable[[], bool] = lambda: False,
) -> AgreedVotes:
    """Compute a global batch and update the weights. All ranks that step together.

    A batch whose loss or gradient is not finite leaves model and optimizer unchanged. `votes` are this rank's own.
    `wants_end` says whether the passes have called `run.stop()`.
    """
    with timer.section("compute"):  # a task may collate its micro-batches here
        step = StepPasses(engine, synchronizer.plan, batch)
    sums = StepSums(step, synchronizer, lambda: Votes(votes.stop, votes.save, votes.end or wants_end()))
    with synchronizer.carrying(sums.local) as carried:
        with timer.section("compute"):
            put_buffers_back = engine.keep_buffers()
            engine.zero_grad()
            if synchronizer.privacy:
                synchronizer.privacy.begin_batch(len(batch))
            with engine.computing(batch, step.micro_batches, trains=True):
                step.compute_gradients(synchronizer, timer.passes.timed)
            if synchronizer.privacy:
                synchronizer.privacy.end_batch()
        gradient, norms = _average(synchronizer, sums, timer)
    agreed = sums.agree(carried.total, gradient, engine.flags())
    if engine.settle(agreed.flags):
        gradient, norms = _average(synchronizer, sums, timer)
        agreed = sums.agree(None, gradient, ())
    timer.passes.end_step()
    if agreed.is_finite:
        with timer.section("optimizer"):
            if norms:
                (synchronizer.norm.known,) = norms
            engine.step(learning_rate)
    else:
        synchronizer.drop_step()
        put_buffers_back()
    return agreed


def _average(synchronizer: Synchronizer, sums: StepSums, timer: StepTimer) -> tuple[float, list[float]]:
    """Returns the result of `Synchronizer.average`, and the norm if the step needs it."""
    with timer.section("optimizer"):
        gradient, norm = synchronizer.average(), synchronizer.norm_for_step()
        # The only wait for a GPU. It precedes the update, which cannot be undone, and which then hides the reports.
        finite, *norms = sums.read(gradient, *([] if norm is None else [norm]))
    return finite, norms


def _evaluate(
    engine: Engine,
    plan: Plan,
    batch: Batch,
    num_micro_batches: int = 1,
    observer: Observer | None = None,
    *,
    computes_loss: bool = True,
) -> StepPasses:
    """Compute a batch without training. All ranks of a replica."""

    def on_outputs(forward_pass: Any) -> None:
        outputs = engine.sample_outputs(forward_pass, plan.axes)
        if observer and outputs:
            observer(outputs)

    step = StepPasses(engine, plan, batch, num_micro_batches)
    with engine.evaluating(), engine.computing(batch, step.micro_batches, trains=False):
        step.evaluate(on_outputs if observer else None, computes_loss=computes_loss)
    return step


def compute_outputs(engine: Engine, plan: Plan, batch: Batch) -> list[SampleOutputs]:
    """Compute the outputs for a batch, which needs no targets. Exactly one rank of the replica gets each sample.

    All ranks of a replica; if `plan.passes_are_collective`, all ranks equally often, if need be with an empty batch.
    """
    with engine.predicting():
        return evaluation_outputs(engine, plan, batch)


def evaluation_outputs(engine: Engine, plan: Plan, batch: Batch) -> list[SampleOutputs]:
    """The same as an evaluation computes them: for a task with `step`, they are its losses."""
    outputs: list[SampleOutputs] = []
    _evaluate(engine, plan, batch, batch.num_parts, outputs.append, computes_loss=False)
    return outputs


def evaluate(
    engine: Engine,
    plan: Plan,
    group: Group,
    loader: Loader,
    batch_size: int,
    is_given_up: Callable[[], bool],
    observer: Observer | None = None,
) -> MetricSums | None:
    """Sums over the whole data set of `loader`, the same on every rank.

    All ranks of `group` must call, and the ranks that compute with them. Every sample counts exactly once, for any
    number of ranks. `is_given_up` is called between global batches, equally often on every rank: if it returns True on
    all of them, the sums are None. Either all ranks have an `observer`, or none.
    """
    sums = MetricSums.zero(engine.metrics)
    with closing(loader.evaluation(batch_size)) as batches:
        by_global_batch = groupby(batches, attrgetter("index"))
        for index in takewhile(lambda number: number < loader.evaluation_length(batch_size), count()):  # a stream ends
            if index and is_given_up():
                return None
            for batch in next(by_global_batch, (index, ()))[1]:  # a rank may have no samples of a batch
                sums += _evaluate(engine, plan, batch, batch.num_parts, observer).sums()
    totals = group.all_reduce(sums.array(), Op.SUM)
    for axis in ("experts", "pipeline", "tensor"):
        totals = plan.axes[axis].all_reduce(totals, Op.SUM)
    return sums.with_totals(totals)


def non_finite_gradient(plan: Plan, batch: Batch, step: int) -> NonFiniteLossError:
    """The error for a finite loss with such a gradient. All ranks that make the step."""
    error = NonFiniteLossError(
        f"the gradient of step {step} (epoch {batch.epoch}, batch {batch.index}) is not finite, although its loss is"
    )
    error.is_everywhere = len(plan.execution_mode.gather(None)) == plan.world.size
    return error


def name_non_finite(engine: Engine, plan: Plan, data: TrainingData, batch: Batch, step: int) -> NonFiniteLossError:
    """Find the samples whose loss is not finite, and their ranks, by computing them once more.

    All ranks that step together.
    """
    most = max(plan.execution_mode.gather(len(batch)).values())  # all ranks make the same number of passes: see `Plan`
    if batch.is_cut_by_tokens and most == batch.num_parts:
        most += 1  # it would keep its micro-batches, some of which have several samples
    metrics = _evaluate(engine, plan, batch, most).metrics()
    is_finite = {
        number: are_losses_finite(dict(zip(engine.metrics, sums, strict=False))) for number, sums in metrics.items()
    }
    mine = [int(batch.ids[number]) for number in metrics if not is_finite[number]]
    gathered = plan.execution_mode.gather((len(mine), len(metrics)))
    of_weights = "the weights are no longer finite or too large"
    if 1 < sum(num_bad for num_bad, _ in gathered.values()) == sum(number for _, number in gathered.values()):
        culprits = f"so are those of all its samples: {of_weights}"
    else:
        names = plan.execution_mode.gather(" and ".join(data.name_sample(batch, number) for number in mine[:5]))
        named = "; ".join(f"rank {rank}: {samples}" for rank, samples in names.items() if samples)
        culprits = named or f"no single sample is to blame: {of_weights}"
    error = NonFiniteLossError(
        f"the loss of step {step} (epoch {batch.epoch}, batch {batch.index}) is not a finite number; {culprits}"
    )
    error.is_everywhere = len(gathered) == plan.world.size
    return error
