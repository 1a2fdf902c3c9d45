"""The memory that a model needs, from its shapes alone: before it is allocated.

Everything counts as divided evenly over the ranks that divide it, and messages, temporary arrays and Python itself
count as nothing.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import prod

import numpy as np

from hpctrain.base.formatting import size
from hpctrain.job.settings import Optimizer, Parallel, Training
from hpctrain.job.strategies import STRATEGY_FACTS
from hpctrain.layout.mesh import Mesh
from hpctrain.models.model_size import ModelSize
from hpctrain.optim.build import slots_per_weight
from hpctrain.parallel.plan import Plan, micro_batches_of
from hpctrain.train.forecast.workload import SampleSizes


@dataclass(frozen=True)
class LeastMemory:
    """A lower bound of the bytes that a rank needs, on average."""

    weights: float
    gradients: float = 0.0
    optimizer: float = 0.0
    activations: float = 0.0

    @property
    def total(self) -> float:
        """The sum of all parts."""
        return self.weights + self.gradients + self.optimizer + self.activations

    def __str__(self) -> str:
        """E.g. "1.2 TB (weights 600 GB, gradients 600 GB)"."""
        parts = ", ".join(f"{name} {size(num_bytes)}" for name, num_bytes in vars(self).items() if num_bytes)
        return f"{size(self.total)} ({parts})"


def least_memory(
    training: Training,
    parallel: Parallel,
    optimizer: Optimizer,
    train: SampleSizes,
    mesh: Mesh,
    ranks_per_node: int,
    model: ModelSize,
) -> LeastMemory:
    """What a rank needs for a step of the job; with `parallel.strategy=auto`, for the most frugal choice."""
    if parallel.strategy == "auto":
        alone = memory_alone(training, optimizer, train, model, 0)
        return LeastMemory(*(num_bytes / mesh.size for num_bytes in vars(alone).values()))
    axes = mesh.axes
    facts, is_full = STRATEGY_FACTS[parallel.strategy], training.precision == "full"
    itemsize = model.narrow_bytes or np.dtype(training.dtype).itemsize
    in_model = itemsize if is_full else min(itemsize, 2)
    parts, holders = axes["pipeline"] * axes["tensor"] * axes["experts"], axes["data"] * axes["domain"]
    may_share = facts.shares_memory and parallel.gradient_sync != "replicated"
    sharing = min(holders, ranks_per_node) if may_share else 1
    stage = ("none", "optimizer", "gradients", "parameters").index(parallel.shard)
    holders = parallel.num_shards(holders, ranks_per_node)
    has_one_optimizer = stage > 0 or (facts.is_exact and not facts.shares_memory)  # on rank 0, or on servers
    trained, num_slots = model.trained / parts, slots_per_weight(optimizer)
    if optimizer.facts.needs_matrices:  # matrices have only a momentum
        num_slots = 1
    return LeastMemory(
        weights=(trained + model.frozen / parts) * in_model / (holders if stage > 2 else sharing),
        gradients=trained * in_model / (holders if stage > 1 else 1),
        optimizer=trained * itemsize * num_slots / (holders if has_one_optimizer else sharing),
        activations=_activations(training, parallel, train, mesh, model) * in_model,
    )


def _activations(training: Training, parallel: Parallel, train: SampleSizes, mesh: Mesh, model: ModelSize) -> float:
    """Numbers that a rank keeps of one micro-batch."""
    axes = mesh.axes
    replicas, stages = axes["data"] * axes["experts"], axes["pipeline"]
    batch_size = min(training.batch_per_rank * replicas or training.batch_size, len(train))
    micro_batches = micro_batches_of(parallel, stages) if stages > 1 else training.accumulate
    if training.reproducible:
        micro_batches = -(-training.micro_batches // replicas)
    saved = [block.saved for block in model.blocks]
    of_sample = max(saved) if training.checkpoint_activations else sum(saved)
    num_samples = -(-(batch_size // replicas) // micro_batches)
    return num_samples * max(of_sample, prod(train.sample_shape)) / (stages * axes["tensor"] * axes["domain"])


def memory_alone(
    training: Training, optimizer: Optimizer, train: SampleSizes, model: ModelSize, num_samples: int
) -> LeastMemory:
    """What one process needs to train the model with this number of samples at a time."""
    batch = {"batch_size": num_samples, "batch_per_rank": 0, "accumulate": 1, "reproducible": False}
    return least_memory(
        training.model_copy(update=batch), Parallel(), optimizer, train, Plan.fit(Parallel(), 1), 1, model
    )
