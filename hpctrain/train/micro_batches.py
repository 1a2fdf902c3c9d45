"""The number and size of the micro-batches of a step, as they follow from a job's settings."""

from __future__ import annotations

from math import inf

from hpctrain.job.settings import Parallel, Training
from hpctrain.layout.schedules.schedule import Schedule
from hpctrain.parallel.plan import micro_batches_of, schedule_of


def num_accumulated(training: Training, most_replicas: int, num_samples: float = inf) -> int:
    """`training.accumulate`, without micro-batches that are always empty, because no batch has that many samples."""
    if training.micro_batch_tokens and training.accumulate == 1:
        return 2  # a step may have several, so the plan must sum 16-bit gradients in float32
    largest_batch = min(training.batch_per_rank * most_replicas or training.batch_size, num_samples)
    return int(min(training.accumulate, max(largest_batch, 2)))  # with one, strategies would sum in another way


def step_schedule(training: Training, parallel: Parallel, replicas: int, stages: int) -> Schedule:
    """What the stages of the replica with the most micro-batches compute and send in a step."""
    number = num_accumulated(training, replicas)
    if training.reproducible:
        number = -(-training.micro_batches // replicas)
    elif stages > 1:
        number = micro_batches_of(parallel, stages)
    return schedule_of(parallel, stages, number)


def largest_micro_batch(training: Training, replicas: int, schedule: Schedule) -> int:
    """Samples in the largest micro-batch of a step."""
    batch_size = training.batch_per_rank * replicas or training.batch_size
    if training.reproducible:  # the same micro-batches with any number of replicas
        return -(-batch_size // training.micro_batches)
    return -(-batch_size // (replicas * schedule.micro_batches))
