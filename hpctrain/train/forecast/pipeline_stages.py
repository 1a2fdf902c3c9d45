"""Which blocks of the model each stage of a pipeline computes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from hpctrain.assembly.divisible import Blocks
from hpctrain.base.formatting import duration, listed
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.collectives.group import Group
from hpctrain.job.settings import Parallel, Training
from hpctrain.layout.schedules.cut import BlockCost, chunk_ranges, fastest_cut
from hpctrain.layout.schedules.placement import Placement
from hpctrain.parallel.plan import Plan
from hpctrain.train.forecast.node_model import NodeModel
from hpctrain.train.micro_batches import step_schedule


@dataclass(frozen=True)
class ModelTimings:
    """Measurements of a model before training.

    Attributes:
        costs: of every block of the model, or of the part on rank 0.
        overhead: of a step; see `MeshStep`.
        nodes: of the job.
        free_bytes: memory available to each rank before.
    """

    costs: Sequence[BlockCost]
    overhead: float
    nodes: NodeModel
    free_bytes: float


@dataclass(frozen=True)
class ModelInChunks:
    """A model in chunks.

    Attributes:
        placement: which stage has which chunk.
        chunks: the blocks of each.
        timings: the measurements on which the cut is based; None if there were none.
    """

    placement: Placement
    chunks: Sequence[range]
    timings: ModelTimings | None = None

    def state(self) -> CheckpointState:
        """The entries of a checkpoint, so that a resumed run has the same cut."""
        return {"chunk_ends": [its.stop for its in self.chunks]}

    def of_stage(self, stage: int) -> Mapping[int, range]:
        """The blocks of each of its chunks."""
        return {chunk: self.chunks[chunk] for chunk in self.placement.chunks_of(stage)}

    def __str__(self) -> str:
        """E.g. "blocks 0-4 | 5-9 (stages compute 41 ms and 43 ms a micro-batch)"."""
        blocks = " | ".join(f"{its[0]}-{its[-1]}" if len(its) > 1 else f"{its[0]}" for its in self.chunks)
        if not self.timings:
            return f"blocks {blocks}"
        costs = self.timings.costs
        seconds = [
            sum(costs[index].seconds for chunk in self.of_stage(stage).values() for index in chunk)
            for stage in range(self.placement.num_stages)
        ]
        return f"blocks {blocks} (stages compute {listed([*map(duration, seconds)])} a micro-batch)"


def cut_model(
    training: Training,
    parallel: Parallel,
    blocks: Blocks,
    world: Group,
    before: Mapping[str, Any],
    time_model: Callable[[], ModelTimings],
) -> ModelInChunks | None:
    """Cut the model according to `parallel.cut`; with auto, such that the estimated step is shortest. All ranks.

    `before` is the state of the checkpoint from which the run continues: if it had the same number of chunks, they are
    kept, and with them the state that belongs to single ranks. `time_model` is called only if the times are needed.

    The result is the same on every rank, and None if one stage has the whole model. Raises SettingsError, on every
    rank, if the model has too few blocks.
    """
    mesh = Plan.fit(parallel, world.size)
    if mesh.axes["pipeline"] == 1:
        return None
    ranks = world.rank_group
    schedule = step_schedule(training, parallel, mesh.axes["data"], mesh.axes["pipeline"])
    num_blocks, num_chunks = len(blocks.names), schedule.placement.num_chunks

    def cut(starts: Sequence[int]) -> ModelInChunks:
        return ModelInChunks(schedule.placement, chunk_ranges(num_blocks, starts, num_chunks))

    starts, ends = parallel.cut, before.get("chunk_ends", ())
    if starts != "auto":
        return cut(starts)
    if len(ends) == num_chunks and ends[-1] == num_blocks:
        return cut(ends[:-1])
    timings = time_model()
    message = timings.nodes.between_stages(mesh).seconds

    def find() -> Sequence[int]:
        return [] if world.rank else fastest_cut(timings.costs, schedule, message, timings.free_bytes)

    return replace(cut(ranks.collect(find)[0]), timings=timings)
