"""The assembly: applies every kind of parallelism to a model, in order. `distribute` and the trainer both call it.

`job/composition.py` says which settings can be combined; they are checked before.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, TypeVar

from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import DivisibleModel, Stage, build_stage
from hpctrain.collectives.group import Group
from hpctrain.errors import InputError
from hpctrain.job.settings import Comm, Parallel, Training
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.schedules.placement import Placement
from hpctrain.parallel.checks.agreement import agree, describe
from hpctrain.parallel.plan import DEFAULT_BUCKET_BYTES, Plan, schedule_of
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.parallel.trainable import one_or_more

M = TypeVar("M", bound=DivisibleModel)


def parallelize(
    model: DivisibleModel,
    world: Group,
    parallel: Parallel,
    training: Training,
    comm: Comm,
    *,
    seed: int,
    choose_cut: Callable[[int], Sequence[range] | None],
    optimizer_of: Callable[[Stage], Any],
    read_gradients: bool,
    warn: Callable[[str], None],
    loop_parts: str | None = None,
) -> tuple[Stage, Synchronizer]:
    """This rank's part of `model`, and what keeps it in step with the other parts from now on. All ranks.

    Args:
        model: built-in, or that of a user.
        world: the ranks.
        parallel, training, comm: the sections of the settings.
        seed: of the run.
        choose_cut: the blocks of each of so many chunks, the same on all ranks; None for one chunk. It is called before
            any layer is built, so it may time copies.
        optimizer_of: the optimizer of this rank's part, or a list of several.
        read_gradients, warn: see `Synchronizer`.
        loop_parts: see `Plan`.

    Raises subclasses of InputError, on all ranks.
    """
    mesh = Plan.fit(parallel, world.size, world.topology.nodes)
    with _groups_of(mesh, world) as groups:
        axes = ModelAxes.connect(world, groups, parallel.tensor_communication)
        ranks = axes.ranks

        # Domain, tensor, experts: what each rank computes of a layer.
        ranks.each(lambda: split_model(model, axes))

        # Pipeline: which layers a rank has. Only these get memory.
        placement = schedule_of(parallel, axes.num_stages, axes.num_stages).placement
        if axes.num_stages > 1:
            ranks.each(lambda: None if world.rank else model.check_blocks(same_bits=training.reproducible))
        chunks = _own_chunks(ranks.each(lambda: choose_cut(placement.num_chunks)), placement, groups["pipeline"].rank)
        stage = ranks.each(lambda: build_stage(model, chunks))
        model.free_others(stage)

        # Activation checkpointing, within each chunk.
        if training.checkpoint_activations:
            ranks.each(lambda: checkpoint_activations(stage))

        optimizer = ranks.each(lambda: optimizer_of(stage))
        ranks.each(lambda: agree(groups["data"], lambda: describe(stage.model, one_or_more(optimizer))))

        # Precision and data parallelism: the plan chooses the strategy, and the synchronizer hooks it into the step.
        plan = Plan.build(
            world,
            stage.model,
            optimizer,
            parallel,
            axes=groups,
            parts=model.parts,
            seed=seed,
            precision=training.precision,
            accumulate_batches=training.accumulate,
            micro_batches=training.micro_batches if training.reproducible else 0,
            algorithm=comm.algorithm,
            bucket_bytes=None if comm.bucket_bytes == DEFAULT_BUCKET_BYTES else comm.bucket_bytes,
            verify_every=comm.verify_every,
            verify_action=comm.verify_action,
        )
    plan = replace(plan, notes=(*plan.notes, *model.notes), loop_parts=loop_parts)
    try:
        synchronizer = Synchronizer(
            plan, stage.model, optimizer, read_gradients=read_gradients, clip_norm=training.clip_norm, warn=warn
        )
    except InputError:
        plan.close_unused()
        raise
    synchronizer.settings = parallel
    return stage, synchronizer


def split_model(model: M, axes: ModelAxes) -> M:
    """Decide what this rank computes of each layer, before it is built. All ranks of `axes.world`, if there is one."""
    model.split_samples(axes)
    model.split_layers(axes)
    model.split_experts(axes)
    model.check_split(axes)
    return model


def checkpoint_activations(stage: Stage) -> None:
    """Let the chunks of a torch model compute their activations again in the backward pass."""
    from hpctrain.parallel.torch_activation_checkpointing import recompute_activations

    for chunk in (stage.modules or stage.chunks).values():
        recompute_activations(chunk)


def _own_chunks(cut: Sequence[range] | None, placement: Placement, stage: int) -> Mapping[int, range] | None:
    return None if cut is None else {chunk: cut[chunk] for chunk in placement.chunks_of(stage)}


@contextmanager
def _groups_of(mesh: Mesh, world: Group) -> Iterator[Mapping[str, Group]]:
    """The group of each axis; they are closed if all ranks refuse the model in this context."""
    groups = Plan.axes_of(mesh, world)
    try:
        yield groups
    except InputError:
        Plan.close_axes(groups, world)
        raise
