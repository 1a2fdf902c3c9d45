"""The errors for a step whose loss or gradient is not finite."""

from __future__ import annotations

from hpctrain.data.batch import Batch
from hpctrain.errors import NonFiniteLossError
from hpctrain.parallel.plan import Plan
from hpctrain.run.votes import are_losses_finite
from hpctrain.train.engines.engine import Engine
from hpctrain.train.evaluation import evaluating
from hpctrain.train.job_task import TrainingData

ADVICE = "Try a smaller optimizer.lr, or set training.clip_norm"
"""Advice for a loss or a gradient that is not finite."""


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
    with evaluating(engine, plan) as compute:
        metrics = compute(batch, most).metrics()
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
