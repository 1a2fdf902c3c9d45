"""The forecast for a model that is too large to be timed on this machine: memory and traffic from its shapes alone."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpctrain.data.dataset import Dataset
from hpctrain.errors import MemoryShortage
from hpctrain.formatting import size
from hpctrain.job.settings import Job
from hpctrain.layout.mesh import Mesh
from hpctrain.models.model_size import BlockSize, ModelSize, SizeCheck
from hpctrain.optim.build import build_optimizer
from hpctrain.parallel.plan import Plan
from hpctrain.schedules.cut import BlockCost
from hpctrain.train.forecast.free_memory import Room
from hpctrain.train.forecast.memory_check import describe, memory_alone, why_too_large

# Timing a larger model takes minutes, so it needs run.forecast=true.
_MOST_WEIGHTS, _MOST_BLOCKS = 200_000_000, 1000
_MARGIN = 2  # of the memory that timing needs at least; without it, the kernel might kill the process
_SECONDS_OF_A_BLOCK, _SECONDS_OF_A_WEIGHT = 1e-5, 1e-9  # only their ratio matters: for the cut into stages


class NotTimed(MemoryShortage):
    """The model is not timed; the message says why.

    Attributes:
        model: its size.
    """

    def __init__(self, reason: str, model: ModelSize) -> None:
        super().__init__(reason)
        self.model = model


def timing_check(job: Job, train: Dataset, num_ranks: int, ranks_per_node: int, num_samples: int = 1) -> SizeCheck:
    """The check before this process times micro-batches of `num_samples`; it raises NotTimed.

    A factory that keeps adding layers is ended with MemoryShortage as soon as these ranks could not hold them.
    """
    mesh, room = Plan.fit(job.parallel, num_ranks), Room.here(1)

    def check(model: ModelSize) -> None:
        if not model.is_complete:
            if reason := why_too_large(job, train, mesh, Room.here(ranks_per_node), model):
                raise MemoryShortage(reason)
        elif reason := _why_not_timed(job, train, mesh, room, model, num_samples):
            raise NotTimed(f"{describe(job, train, model)}; {reason}", model)

    return SizeCheck(check, min(room.rank_bytes / 16, _MOST_WEIGHTS))


def _why_not_timed(job: Job, train: Dataset, mesh: Mesh, room: Room, model: ModelSize, num_samples: int) -> str:
    at_once = [model]
    if job.model.factory and (stages := mesh.axes["pipeline"]) > 1:
        at_once = [ModelSize([BlockSize(model.trained // stages)], model.frozen // stages)]
    elif not job.model.factory and (mesh.axes["data"] < mesh.size or job.parallel.strategy == "auto"):
        at_once = [ModelSize([block]) for block in {*model.blocks}]
    needed = max(memory_alone(job, train, part, num_samples).total for part in at_once)
    if needed > room.rank_bytes:
        return f"timing it needs at least {size(needed)} in this process, but {room}"
    is_large = model.trained + model.frozen > _MOST_WEIGHTS or len(model.blocks) > _MOST_BLOCKS
    if (is_large or _MARGIN * needed > room.rank_bytes) and not job.run.forecast:
        return "timing it may take minutes and most of the memory here: to do so, set run.forecast=true"
    return ""


def costs_of_shapes(
    job: Job, mesh: Mesh, model: ModelSize, num_weights: Sequence[int], num_samples: int
) -> list[BlockCost]:
    """The bytes of each block on a rank, which has `num_weights` of it. Its seconds are only a measure of its work."""
    itemsize, num_slots = np.dtype(job.training.dtype).itemsize, len(build_optimizer(job.optimizer, []).slots)
    of_number = num_samples * (itemsize if job.training.precision == "full" else 2) / mesh.axes["domain"]
    blocks = model.blocks if len(model.blocks) == len(num_weights) else [BlockSize(0)] * len(num_weights)
    costs = []
    for block, weights in zip(blocks, num_weights, strict=True):
        seconds = _SECONDS_OF_A_BLOCK + _SECONDS_OF_A_WEIGHT * weights
        saved = min(block.saved, block.outputs) if job.training.checkpoint_activations else block.saved
        costs.append(
            BlockCost(
                *(seconds, seconds, seconds),
                output_bytes=block.outputs * of_number,
                weight_bytes=weights * itemsize,
                optimizer_bytes=weights * itemsize * num_slots,
                saved_bytes=saved * of_number / mesh.axes["tensor"],
            )
        )
    return costs
