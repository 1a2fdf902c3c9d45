"""The bubble of a pipeline: how long its stages wait for each other, measured and expected from their schedule."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from hpctrain.comm.clocks import clock_offsets
from hpctrain.comm.operation import Op
from hpctrain.job.settings import Parallel
from hpctrain.layout.schedules.instructions import Backward, BackwardInput, BackwardWeight, Forward, Pass
from hpctrain.layout.schedules.simulate import Interval, Simulation, Timeline, Times
from hpctrain.parallel.plan import Plan, schedule_of
from hpctrain.run.timing.pass_log import PassLog


@dataclass(frozen=True)
class Bubble:
    """The bubble of a run.

    Attributes:
        measured: the share of a step in which a rank waits for others, from its first pass until all have agreed on the
            loss; mean over ranks and steps.
        seconds: the same, in seconds per step.
        step: one of the last steps with a typical duration, of the replica of rank 0.
        planned: the same schedule if each pass took the average time of its kind and chunk in `step`, and messages took
            no time.
    """

    measured: float
    seconds: float
    step: Timeline
    planned: Timeline

    def summary(self) -> Mapping[str, float]:
        """The entries of summary.json."""
        return {"measured": self.measured, "forecast": self.planned.bubble, "seconds": self.seconds}


def find_bubble(plan: Plan, settings: Parallel, passes: PassLog) -> Bubble | None:
    """The bubble; None without a pipeline, without a step, and on replicas without micro-batches.

    All ranks.
    """
    pipeline = plan.axes["pipeline"]
    if pipeline.size == 1 or not passes.newest:
        return None
    waits = np.array([*passes.waits][1:] or passes.waits).mean(axis=0)  # the first step is a warm-up
    plan.world.all_reduce(waits, Op.MEAN)
    seconds, waited = waits.tolist()
    if not plan.accumulation.num_micro_batches:
        return None
    number = pipeline.comm.gather_objects(passes.typical_step())[0]
    stages = pipeline.comm.gather_objects(passes.newest[number])
    offsets = clock_offsets(pipeline.comm, pipeline.topology.nodes)
    start = min(stage[0][1] + offset for stage, offset in zip(stages, offsets, strict=True))
    step = Timeline(
        tuple(
            tuple(Interval(its, begin + offset - start, end + offset - start) for its, begin, end in stage)
            for stage, offset in zip(stages, offsets, strict=True)
        )
    )
    num_micro_batches = 1 + max(instruction.micro_batch for instruction, _, _ in stages[0])  # steps may differ
    schedule = schedule_of(settings, pipeline.size, num_micro_batches)
    return Bubble(
        measured=waited / seconds,
        seconds=waited,
        step=step,
        planned=Simulation(schedule).run(_times(step, plan.placement.num_chunks)),
    )


def _times(step: Timeline, num_chunks: int) -> Times:
    """The mean time in a step for each kind of pass and chunk."""
    found: dict[tuple[type[Pass], int], list[float]] = {}
    for interval in (each for stage in step.stages for each in stage):
        its = interval.instruction
        found.setdefault((type(its), its.chunk), []).append(interval.end - interval.begin)

    def mean(kind: type[Pass], chunk: int) -> float:
        return fmean(found.get((kind, chunk), [0.0]))

    chunks = range(num_chunks)
    weight = [mean(BackwardWeight, chunk) for chunk in chunks]
    return Times(
        forward=[mean(Forward, chunk) for chunk in chunks],
        backward_input=[
            mean(BackwardInput, chunk) or max(0.0, mean(Backward, chunk) - weight[chunk]) for chunk in chunks
        ],
        backward_weight=weight,
        message=[0.0] * (num_chunks - 1),
    )
