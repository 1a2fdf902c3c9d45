"""The passes of a job without training: for evaluations and predictions."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import count, groupby, takewhile
from operator import attrgetter
from typing import Any

from hpctrain.assembly.step import StepPasses
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.data.batch import Batch
from hpctrain.data.loader import Loader
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.parallel.plan import Plan
from hpctrain.train.engines.engine import Engine
from hpctrain.train.outputs import Observer, SampleOutputs


@contextmanager
def evaluating(
    engine: Engine, plan: Plan, observer: Observer | None = None, *, computes_loss: bool = True
) -> Iterator[Callable[[Batch, int], StepPasses]]:
    """Context with a function that computes a batch in a number of micro-batches. All ranks of a replica."""
    passes = StepPasses(engine, plan)

    def on_outputs(forward_pass: Any) -> None:
        outputs = engine.sample_outputs(forward_pass, plan.axes)
        if observer and outputs:
            observer(outputs)

    forward = partial(passes.evaluate, on_outputs if observer else None, computes_loss=computes_loss)
    compute_batch = engine.around_passes(forward, trains=False)

    def compute(batch: Batch, num_micro_batches: int) -> StepPasses:
        passes.begin(batch, num_micro_batches)
        compute_batch(batch, passes.micro_batches)
        return passes

    with engine.evaluating():
        yield compute


def compute_outputs(engine: Engine, plan: Plan, batch: Batch) -> list[SampleOutputs]:
    """Compute the outputs for a batch, which needs no targets. Exactly one rank of the replica gets each sample.

    All ranks of a replica; if `plan.passes_are_collective`, all ranks equally often, if need be with an empty batch.
    """
    with engine.predicting():
        return evaluation_outputs(engine, plan, batch)


def evaluation_outputs(engine: Engine, plan: Plan, batch: Batch) -> list[SampleOutputs]:
    """The same as an evaluation computes them: for a task with `step`, they are its losses."""
    outputs: list[SampleOutputs] = []
    with evaluating(engine, plan, outputs.append, computes_loss=False) as compute:
        compute(batch, batch.num_parts)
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
    with closing(loader.evaluation(batch_size)) as batches, evaluating(engine, plan, observer) as compute:
        by_global_batch = groupby(batches, attrgetter("index"))
        for index in takewhile(lambda number: number < loader.evaluation_length(batch_size), count()):  # a stream ends
            if index and is_given_up():
                return None
            for batch in next(by_global_batch, (index, ()))[1]:  # a rank may have no samples of a batch
                sums += compute(batch, batch.num_parts).sums()
    totals = group.all_reduce(sums.array(), Op.SUM)
    for axis in ("experts", "pipeline", "tensor"):
        totals = plan.axes[axis].all_reduce(totals, Op.SUM)
    return sums.with_totals(totals)
