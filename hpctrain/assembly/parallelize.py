"""The assembly: applies every kind of parallelism to a model, in order.

`job/composition.py` says which settings can be combined; they are checked before.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import DivisibleModel, Stage, build_stage
from hpctrain.collectives.group import Group
from hpctrain.job.settings import Comm, Parallel, Training
from hpctrain.layout.schedules.placement import Placement
from hpctrain.parallel.apply_settings import apply_plan, build_plan, groups_of
from hpctrain.parallel.division import Division
from hpctrain.parallel.plan import Plan, schedule_of
from hpctrain.parallel.synchronizer import Synchronizer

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
    division: type[Division],
    is_for_loop: bool = False,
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
        read_gradients, warn, division: see `Synchronizer`.
        is_for_loop: see `Plan`.

    Raises subclasses of InputError, on all ranks.
    """
    mesh = Plan.fit(parallel, world.size, world.topology.nodes)
    with groups_of(mesh, world) as groups:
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
        split_inputs = None
        if parallel.split_block_inputs:
            from hpctrain.parallel.torch_split_block_inputs import SplitBlockInputs

            split_inputs = SplitBlockInputs(groups["tensor"])
        if training.checkpoint_activations:
            ranks.each(lambda: checkpoint_activations(stage, split_inputs))

        optimizer = ranks.each(lambda: optimizer_of(stage))

        # Precision and data parallelism: the plan chooses the strategy, and the synchronizer hooks it into the step.
        settings = parallel, training, comm, seed
        plan = build_plan(
            stage.model,
            optimizer,
            world,
            groups,
            settings,
            notes=model.notes,
            is_for_loop=is_for_loop,
            parts=model.parts,
        )
    synchronizer = apply_plan(
        plan, stage.model, optimizer, settings, read_gradients=read_gradients, warn=warn, division=division
    )
    if split_inputs:
        split_inputs.is_alone = lambda: bool(synchronizer.state.gathering)
        synchronizer.remove_on_close(split_inputs)
    return stage, synchronizer


def split_model(model: M, axes: ModelAxes) -> M:
    """Decide what this rank computes of each layer, before it is built. All ranks of `axes.world`, if there is one."""
    model.split_samples(axes)
    model.split_layers(axes)
    model.split_experts(axes)
    model.check_split(axes)
    return model


def checkpoint_activations(stage: Stage, split_inputs: Callable[..., Any] | None = None) -> None:
    """Let the chunks of a torch model compute their activations again in the backward pass."""
    from hpctrain.parallel.torch_activation_checkpointing import recompute_activations

    for chunk in (stage.modules or stage.chunks).values():
        recompute_activations(chunk, split_inputs)


def _own_chunks(cut: Sequence[range] | None, placement: Placement, stage: int) -> Mapping[int, range] | None:
    return None if cut is None else {chunk: cut[chunk] for chunk in placement.chunks_of(stage)}
