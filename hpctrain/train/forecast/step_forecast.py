"""Estimates the time of a job's step from the costs of the blocks of its model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import prod
from typing import Any

import numpy as np

from hpctrain.arrays.freed_memory import only_new_objects
from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import Blocks, build_stage
from hpctrain.costs.mesh_step import MeshStep
from hpctrain.costs.strategy_of import planned_strategy
from hpctrain.costs.timed_model import TimedModel
from hpctrain.data.order import num_batches
from hpctrain.job.settings import Job, Training
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.parts import held_shape
from hpctrain.layout.schedules.cut import BlockCost, chunk_ranges, fastest_cut
from hpctrain.layout.schedules.schedule import Schedule
from hpctrain.models.model_size import SizeCheck
from hpctrain.parallel.plan import Plan
from hpctrain.run.gpu import use_gpu
from hpctrain.train.forecast.block_costs import costs_of_shapes, measure_blocks, measure_model
from hpctrain.train.forecast.memory_check import NotTimed, timing_check
from hpctrain.train.forecast.node_model import NodeModel, time_nodes
from hpctrain.train.forecast.pipeline_stages import ModelTimings
from hpctrain.train.forecast.step_overhead import measure_overhead
from hpctrain.train.forecast.workload import Workload
from hpctrain.train.micro_batches import largest_micro_batch, step_schedule


def forecast(
    job: Job,
    mesh: Mesh,
    nodes: NodeModel,
    schedule: Schedule,
    chunks: Sequence[range],
    costs: Sequence[BlockCost],
    overhead: float,
    num_steps: int,
) -> MeshStep:
    """The average step of a job.

    `costs` are those of the blocks of the model, `chunks` the blocks of each chunk; `overhead`: see `MeshStep`.
    `num_steps`: of the whole job, because some strategies average less often towards the end.
    """
    several_nodes = mesh.size > nodes.ranks_per_node
    weight_bytes = sum(its.weight_bytes for its in costs)
    on_gpus = nodes.gpu_bytes > 0
    strategy, shares_memory = planned_strategy(
        job, several_nodes, on_gpus, num_steps, weight_bytes, is_staged=nodes.is_staged
    )
    return MeshStep(
        mesh,
        nodes.ranks_per_node,
        schedule,
        chunks,
        costs,
        strategy,
        shares_memory,
        nodes.links,
        nodes.ranks_at_once,
        nodes.spread,
        sums_centrally=job.parallel.tensor_communication != "distributed",
        overhead=overhead,
        on_one_machine=nodes.on_one_machine,
    )


def time_model(job: Job, workload: Workload, blocks: Blocks) -> ModelTimings:
    """Time the nodes, and the blocks of the model on rank 0. All ranks; returns the same on each."""
    world = workload.group
    ranks = world.rank_group
    axes = Plan.fit(job.parallel, world.size).axes
    replicas = axes["data"] * axes["experts"]
    schedule = step_schedule(job.training, job.parallel, replicas, axes["pipeline"])
    num_samples = min(largest_micro_batch(job.training, replicas, schedule), len(workload.train))
    nodes = time_nodes(world, gpu := use_gpu(job.model.engine, job.run.device, world))
    memory = min(world.comm.gather_objects(nodes.free_bytes()))

    def find() -> ModelTimings | None:
        if world.rank:
            return None
        if axes["data"] == world.size:  # the model may not define blocks; training starts with another instance
            costs = [measure_model(workload, workload.open_blocks(job), num_samples)]
        else:
            costs = measure_blocks(workload, blocks, num_samples, schedule.splits_backward, memory)
        overhead = measure_overhead(workload, blocks, costs, num_samples, schedule.micro_batches, memory)
        return ModelTimings(costs, overhead, nodes, memory)

    found = ranks.collect(find)[0]
    assert found is not None
    if gpu:
        gpu.release()
    return found


def forecast_run(
    job: Job, workload: Workload, blocks: Blocks, timings: ModelTimings, chunks: Sequence[range]
) -> MeshStep:
    """Predict a step of a run from measured times. `chunks`: empty if the model is not cut."""
    mesh, costs = Plan.fit(job.parallel, workload.group.size), timings.costs
    replicas = mesh.axes["data"] * mesh.axes["experts"]
    schedule = step_schedule(job.training, job.parallel, replicas, mesh.axes["pipeline"])
    steps = num_steps(job, workload, job.training.batch_per_rank * replicas or job.training.batch_size)
    chunks = chunks or [range(len(costs))]
    step = forecast(job, mesh, timings.nodes, schedule, chunks, costs, timings.overhead, steps)
    return replace(step, shared_bytes=shared_bytes(job, blocks)) if mesh.axes["experts"] > 1 else step


def forecast_on_rank_0(job: Job, workload: Workload, size_check: SizeCheck) -> MeshStep:
    """Time a model that chooses its own cut, and predict a step. All ranks; only rank 0 creates the model."""
    world = workload.group
    ranks, mesh = world.rank_group, Plan.fit(job.parallel, world.size)
    num_chunks = step_schedule(job.training, job.parallel, 1, mesh.axes["pipeline"]).placement.num_chunks

    def open_blocks() -> Any:
        blocks = _blocks_of_first_rank(job, workload, mesh, size_check)
        if num_chunks > 1:
            blocks.check_blocks(same_bits=job.training.reproducible)
        return blocks

    blocks: Any = ranks.each(lambda: None if world.rank else open_blocks())
    timings = time_model(job, workload, blocks)
    chunks = ranks.collect(lambda: None if world.rank else blocks.choose_cut(num_chunks))[0]
    return forecast_run(job, workload, blocks, timings, chunks or ())


def shared_bytes(job: Job, blocks: Blocks) -> float:
    """Bytes of the weights that are replicated along the axis "experts"."""
    of_experts = sum(prod(held_shape(parts)) for parts in blocks.parts.values())
    return float((sum(blocks.num_weights) - of_experts) * np.dtype(job.training.dtype).itemsize)


def timed_model(training: Training, step: MeshStep, num_nodes: int) -> TimedModel:
    """The measurements on which the forecast `step` is based, for this number of nodes."""
    replicas = step.mesh.axes["data"] * step.mesh.axes["experts"]
    links = step.links if num_nodes > 1 else replace(step.links, between=None)
    ends = tuple(its.stop for its in step.chunks)
    return TimedModel(
        largest_micro_batch(training, replicas, step.schedule), tuple(step.costs), ends, links, step.overhead
    )


@dataclass(frozen=True)
class JobForecast:
    """The forecast for a job.

    Attributes:
        asked: a step with the settings of the job.
        data_parallel: the same global batch with the whole model on each rank; None if the job already does that.
        batch_size: samples of the global batch.
        free_bytes: memory that a rank would have on a node like this one.
        not_timed: why the model was not timed; then the seconds of `asked` mean nothing. Empty if it was.
        frozen_bytes: of a rank's weights that are not trained, if the model was not timed.
    """

    asked: MeshStep
    data_parallel: MeshStep | None
    batch_size: int
    free_bytes: float
    not_timed: str = ""
    frozen_bytes: float = 0.0


def num_steps(job: Job, workload: Workload, batch_size: int) -> int:
    """The number of steps of the whole job."""
    training = workload.training
    return training.max_steps or training.epochs * num_batches(len(workload.train), batch_size, job.data.drop_last)


def forecast_job(job: Job, workload: Workload, num_ranks: int, nodes: NodeModel) -> JobForecast:
    """Time the model on this machine, and estimate a step of `num_ranks` ranks.

    For a model that is too large for that, only memory and traffic are estimated. One process; raises the same
    errors as the job.
    """
    mesh = Plan.fit(job.parallel, num_ranks)
    replicas = mesh.axes["data"] * mesh.axes["experts"]
    # A batch ends with the data. These may be an excerpt, so each replica may have all of them.
    batch_size = min(job.training.batch_per_rank * replicas or job.training.batch_size, replicas * len(workload.train))
    same_batch = {"batch_size": batch_size, "batch_per_rank": 0}
    sized = job.model_copy(update={"training": job.training.model_copy(update=same_batch)})
    schedule = step_schedule(sized.training, sized.parallel, replicas, mesh.axes["pipeline"])
    num_samples = largest_micro_batch(sized.training, replicas, schedule)
    size_check = timing_check(job, workload.train, num_ranks, nodes.ranks_per_node, num_samples)
    with only_new_objects():  # garbage is collected after each block, and a schedule may be millions of objects
        try:
            blocks = _blocks_of_first_rank(job, workload, mesh, size_check)
        except NotTimed as reason:
            return _from_shapes(sized, workload, mesh, nodes, schedule, reason)
        return _timed(sized, workload, mesh, nodes, schedule, blocks)


def _blocks_of_first_rank(job: Job, workload: Workload, mesh: Mesh, size_check: SizeCheck | None = None) -> Blocks:
    """The first rank has the largest part."""
    degrees = {axis: degree for axis, degree in mesh.axes.items() if axis != "data"}
    return workload.open_blocks(job, ModelAxes.of_first_rank(**degrees), size_check)


def _from_shapes(
    job: Job, workload: Workload, mesh: Mesh, nodes: NodeModel, schedule: Schedule, reason: NotTimed
) -> JobForecast:
    """A user's own model counts as divided evenly."""
    model, num_chunks, batch_size = reason.model, schedule.placement.num_chunks, job.training.batch_size
    blocks = None if job.has_own_model else _blocks_of_first_rank(job, workload, mesh)
    num_weights = blocks.num_weights if blocks else [model.trained // (num_chunks * mesh.axes["tensor"])] * num_chunks
    num_samples = largest_micro_batch(job.training, mesh.axes["data"] * mesh.axes["experts"], schedule)
    costs = costs_of_shapes(job.training, job.optimizer, mesh, model, num_weights, num_samples)
    free = nodes.free_bytes()
    starts: Sequence[int] = range(1, num_chunks)
    if blocks and num_chunks > 1:
        cut = job.parallel.cut
        starts = fastest_cut(costs, schedule, lambda num_bytes: 0.0, free) if cut == "auto" else cut
    chunks = chunk_ranges(len(costs), starts, num_chunks)
    step = forecast(job, mesh, nodes, schedule, chunks, costs, 0.0, num_steps(job, workload, batch_size))
    if blocks and mesh.axes["experts"] > 1:
        step = replace(step, shared_bytes=shared_bytes(job, blocks))
    frozen = model.frozen * np.dtype(job.training.dtype).itemsize / (mesh.axes["pipeline"] * mesh.axes["tensor"])
    if job.parallel.shard == "parameters" and mesh.axes["pipeline"] == 1:
        frozen /= mesh.axes["data"] * mesh.axes["domain"]
    return JobForecast(step, None, batch_size, free, str(reason), frozen)


def _timed(
    job: Job, workload: Workload, mesh: Mesh, nodes: NodeModel, schedule: Schedule, blocks: Blocks
) -> JobForecast:
    num_ranks, stages, batch_size = mesh.size, mesh.axes["pipeline"], job.training.batch_size
    free = nodes.free_bytes()
    steps = num_steps(job, workload, batch_size)
    num_samples = largest_micro_batch(job.training, mesh.axes["data"] * mesh.axes["experts"], schedule)
    if mesh.axes["data"] == num_ranks:
        costs = [measure_model(workload, blocks, num_samples)]
        overhead = measure_overhead(workload, blocks, costs, num_samples, schedule.micro_batches, free)
        step = forecast(job, mesh, nodes, schedule, [range(1)], costs, overhead, steps)
        return JobForecast(step, None, batch_size, free)

    if stages > 1:
        blocks.check_blocks(same_bits=job.training.reproducible)
    costs = measure_blocks(workload, blocks, num_samples, schedule.splits_backward, free)
    starts = job.parallel.cut
    if starts == "auto":
        starts = fastest_cut(costs, schedule, nodes.between_stages(mesh).seconds, free)
    chunks = chunk_ranges(len(costs), starts, schedule.placement.num_chunks)
    overhead = measure_overhead(workload, blocks, costs, num_samples, schedule.micro_batches, free)
    asked = forecast(job, mesh, nodes, schedule, chunks, costs, overhead, steps)
    if mesh.axes["experts"] > 1:
        asked = replace(asked, shared_bytes=shared_bytes(job, blocks))
    for stage in range(stages):
        if not asked.weight_bytes(stage):
            # raises an error if it is impossible
            build_stage(blocks, {chunk: chunks[chunk] for chunk in schedule.placement.chunks_of(stage)})

    blocks, one_stage = workload.open_blocks(job), step_schedule(job.training, job.parallel, num_ranks, 1)
    num_samples = largest_micro_batch(job.training, num_ranks, one_stage)
    whole = (
        [measure_model(workload, blocks, num_samples)]  # a whole model need not define blocks
        if job.has_own_model and stages == 1
        else measure_blocks(workload, blocks, num_samples, False, free)
    )
    every_rank = Mesh({"pipeline": 1, "data": num_ranks, "tensor": 1})
    overhead = measure_overhead(workload, blocks, whole, num_samples, one_stage.micro_batches, free)
    plain = forecast(job, every_rank, nodes, one_stage, [range(len(whole))], whole, overhead, steps)
    return JobForecast(asked, plain, batch_size, free)
