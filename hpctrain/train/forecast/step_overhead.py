"""The time of a training step besides passes and updates: hooks of the strategy, metrics, votes to stop."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from hpctrain.arrays.freed_memory import freeing_everything
from hpctrain.assembly.divisible import Blocks
from hpctrain.layout.schedules.cut import BlockCost
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.run.votes import Votes
from hpctrain.train.forecast.block_costs import median_seconds
from hpctrain.train.forecast.workload import Workload
from hpctrain.train.step import JobStep

_LONG_SECONDS = 0.05  # time of a timed step above which the overhead of some milliseconds is negligible
_SAMPLES = 2  # of a timed micro-batch; batch normalisation needs two
_STEPS = 7  # number of steps after the warm-up
_FEW_STEPS, _MOST_SECONDS = 2, 0.5  # for gradients that are summed for each pass, whose overhead is never negligible


@freeing_everything()
def measure_overhead(
    workload: Workload,
    blocks: Blocks,
    costs: Sequence[BlockCost],
    num_samples: int,
    micro_batches: int,
    free_bytes: float,
) -> float:
    """Seconds by which a step of a rank is longer than its passes and its update. This rank alone.

    It times steps of a single rank, and the same passes and updates without a strategy. Both have very few samples,
    because the noise of long passes is larger than the difference. The result is 0 if that would take long or need more
    than `free_bytes`, and for models that compute in 16 bits.

    Args:
        workload, blocks: as for `measure_blocks`.
        costs: of the blocks, for a micro-batch.
        num_samples: of a micro-batch.
        micro_batches: of a step.
        free_bytes: memory that this rank may use.
    """
    num_timed, in_order = min(num_samples, _SAMPLES), workload.training.reproducible
    seconds = sum(its.seconds * micro_batches * num_timed / num_samples + its.update for its in costs)
    is_long = seconds > (_MOST_SECONDS if in_order else _LONG_SECONDS)
    is_large = 2 * sum(its.kept_bytes(1) for its in costs) > free_bytes  # a user's own model is copied
    if is_long or is_large or workload.training.precision != "full":
        return 0.0
    engine = workload.engine_alone(partial(blocks.build_copy, None, lambda exchange: None))
    engine.prepare_backward(micro_batches, False)
    batch = workload.first_samples(micro_batches * num_timed, blocks)
    outputs = engine.forward(batch.split(micro_batches)[0]).outputs

    def bare_step() -> None:
        for part in batch.split(micro_batches):
            its = engine.forward(part)
            engine.loss(its)
            engine.backward(its, 1.0)
        engine.step(0.0)

    repeats = _STEPS if seconds <= _LONG_SECONDS else _FEW_STEPS
    bare = median_seconds(bare_step, repeats, outputs)
    alone = workload.group.alone()
    plan = Plan.build(
        alone,
        engine.model,
        engine.optimizer,
        accumulate_batches=micro_batches,
        micro_batches=micro_batches if in_order else 0,
    )
    synchronizer = Synchronizer(
        plan,
        engine.model,
        engine.optimizer,
        read_gradients=False,
        clip_norm=workload.training.clip_norm,
        warn=lambda text: None,
    )
    timer = StepTimer(alone.traffic)
    step = partial(JobStep(engine, synchronizer, timer).run, batch, 0.0, Votes())
    whole_step = median_seconds(step, repeats, outputs)
    synchronizer.close()
    return max(0.0, whole_step - bare)
