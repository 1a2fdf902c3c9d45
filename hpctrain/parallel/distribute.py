"""`distribute`: turns an ordinary training loop into one that runs on all ranks.

This is where the core chooses `model_parallel/`: only for a mesh that has more than replicas, or for placements.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from hpctrain.arrays.freed_memory import freeing_everything, keep_freed_memory
from hpctrain.base.notes import OPEN_RUNS, warn_caller
from hpctrain.base.printable import say
from hpctrain.collectives.group import Group
from hpctrain.deprecated import warn
from hpctrain.job.loop_settings import check_arguments, load_loop_settings
from hpctrain.job.settings import Parallel
from hpctrain.launch.environment import has_allocator_settings
from hpctrain.launch.rehearsal_orders import rehearsal_orders
from hpctrain.launch.world import init
from hpctrain.layout.mesh import Mesh
from hpctrain.parallel.apply_settings import LoopSettings, apply_plan, build_plan, groups_of
from hpctrain.parallel.checks.agreement import Description, agree, describe, describe_settings
from hpctrain.parallel.division import divides_model
from hpctrain.parallel.local_parts import (
    chosen_parts,
    restore_optimizers,
    whole_module,
    with_all_stages,
)
from hpctrain.parallel.memory import is_on_gpu, is_torch, like_weights
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.registry import (
    check_new,
    copies_in_stages,
    distributed_models,
    is_distributed_whole,
    register,
    synchronizer_of,
    unregister,
    whole_copies,
)
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.parallel.trainable import one_or_more
from hpctrain.torch_support import kernels, patches

if TYPE_CHECKING:
    from hpctrain.model_parallel.placements import LayerPlacement

M = TypeVar("M")
O = TypeVar("O")  # noqa: E741


def distribute(
    model: M,
    optimizer: O,
    strategy: str | Plan = "auto",
    *,
    group: Group | None = None,
    read_gradients: bool = True,
    clip_norm: float = 0.0,
    placements: Mapping[str, LayerPlacement | str] | None = None,
    example_inputs: Any = (),
    parts: Literal["whole", "local"] | None = None,
    **parallel_settings: Any,
) -> tuple[M, O]:
    """Train `model` with all ranks, in an ordinary training loop.

    Call it once, after moving the model to its device. All ranks get the weights of rank 0. From then on, when
    `backward()` returns, every `p.grad` is the mean over ranks, and each rank may read, clip or change its own copy.
    After `optimizer.step()` all ranks have the same weights. If ranks have batches of different sizes, scale the loss
    by `group.size * samples_here / samples_everywhere` to get the mean over samples.

    Args:
        model: a torch module, or a model of `hpctrain.nn`.
        optimizer: any torch optimizer of its parameters, or one of `hpctrain.optim`. For a torch
            module it may be a list of all optimizers that will make steps, for different parameters or the same ones.
        strategy: a value of the setting `parallel.strategy`; "auto": all_reduce; or a `Plan`.
        group: the ranks; default: those of `hpctrain.init()`.
        read_gradients: False: gradients are averaged once for all backward passes of a step (`accumulate_batches`), and
            only where they are needed. `p.grad` of a torch module still computes like the whole mean, but all ranks
            must use it alike; see docs/own_loop.md. Stages, shards of gradients and fp16_mixed imply it.
        clip_norm: largest norm of the averaged gradient over all parameters; 0: no clipping.
        placements: with `tensor=2` or more, how the layers of a torch module are divided among ranks, by their names:
            `{"blocks.*.expansion": column(), "blocks.*.projection": row()}`; see docs/tensor.md. Default: as
            the model defines them, by a method `tensor_placements()` or the `tp_plan` of transformers. Gradients
            are then as with `read_gradients=False`.
        example_inputs: inputs of the module for a few samples, the same on all ranks: one tensor, a tuple of several,
            or a dict by argument name. With `placements`, and with `domain=2` or more, they are used to check before
            training that several ranks compute the same as one process. With `pipeline=2` or more they show where to
            cut a module that does not define it.
        parts: what the loop sees of a torch module that ranks divide. "whole": the model of one process. "local": the
            stage and the parts of layers that this rank has, as in version 0.0.2; see docs/compatibility.md. Default:
            the environment variable HPCTRAIN_PARTS, or else "whole".
        parallel_settings: settings of the section `parallel` of a job, e.g. `gradient_sync`, and `algorithm`,
            `accumulate_batches`, `bucket_bytes`, `seed`, `precision`, `verify_every` and `verify_action` of other
            sections; see `job/loop_settings.py`.

    With the strategies gossip, local_sgd, diloco and hogwild, and with servers that are not synchronous, each rank has
    its own weights; inside the context `hpctrain.consensus(model)` it has the common ones. With hogwild and servers,
    ranks must enter this context at the end.

    If a parameter has no gradient on some ranks, these count as zero in the mean. If it has none on any rank, it is not
    updated. A warning names such parameters once.

    Several optimizers may step in turn or one after the other. If each rank has its own weights, each must make one
    step per average, also on a rank without samples.

    Returns the same model and the same optimizer; with `parts="local"` in a pipeline, a module with this rank's stage.
    All ranks must call this, and must call `step()` the same number of times, unless the loop runs in
    `hpctrain.uneven`.

    Raises subclasses of InputError for invalid settings, and ModelError for what cannot be distributed: a model or an
    optimizer of an unknown library, an optimizer of other parameters, one that needs sparse gradients, and
    models, optimizers or settings that differ between ranks. All ranks then raise the same error, and model and
    optimizer are unchanged, except that a model that has failed the check with `example_inputs` has rank 0's weights.
    """
    # All ranks must have the same model and arguments.
    model = whole_module(model)
    _close_if_trained(model)
    placed = _placements_of(model, placements, parallel_settings.get("tensor", 1))
    group = strategy.world if isinstance(strategy, Plan) else group or init()
    arguments = {"strategy": strategy, "clip_norm": clip_norm, **parallel_settings}

    def description() -> Description:
        check_new(model)
        shown = repr({name: str(placement) for name, placement in placed.items()})
        settings = describe_settings({"placements": shown, "read_gradients": read_gradients, **arguments})
        mode = {("parts (or HPCTRAIN_PARTS)", "value"): repr(chosen_parts(parts))}
        with with_all_stages(model, one_or_more(optimizer)):
            return {**mode, **settings, **describe(model, one_or_more(optimizer))}

    agree(group, description)
    loop_parts = chosen_parts(parts)
    restore_optimizers(one_or_more(optimizer))

    # Apply the user's own plan, or the one that the settings describe.
    if isinstance(strategy, Plan):
        check_arguments(arguments)
        if loop_parts == "local":
            strategy = replace(strategy, loop_parts=loop_parts)
        _apply_own_plan(strategy, model, optimizer, read_gradients=read_gradients, clip_norm=clip_norm)
        return model, optimizer
    settings = load_loop_settings(arguments, "torch" if is_torch(model) else "numpy")
    if (rehearsal := rehearsal_orders()) and rehearsal.without_mesh:
        settings = (Parallel(), *settings[1:])
    wants_own = placements is None and parallel_settings.get("tensor", 1) != 1
    synchronizer = distribute_with(
        model,
        optimizer,
        group,
        settings,
        placements=None if wants_own else placed,
        example_inputs=example_inputs,
        read_gradients=read_gradients,
        loop_parts=loop_parts,
    )

    # What a loop needs, and the model of a job does not.
    if is_torch(model):
        from hpctrain.parallel.adapters.torch_unfreezing import watch_unfreezing
        from hpctrain.parallel.torch_compiled_overlap import watch_compilation

        module: Any = model
        options = {"group": group, "read_gradients": read_gradients, "parts": loop_parts, **arguments}
        options |= {"placements": placements, "example_inputs": example_inputs} if placed else {}
        watch_compilation(module, synchronizer)
        watch_unfreezing(module, synchronizer, partial(_distribute_again, model, optimizer, options))
    plan = synchronizer.plan
    plan.precision.leave_scale_to_loop()
    for note in plan.notes if group.rank == 0 else ():
        warn_caller(note, stacklevel=2)
    if is_torch(model) and group.rank == 0 and not OPEN_RUNS:  # a run has the note in its header
        for note in kernels.take_advice(module.parameters()):
            say(f"hpctrain: {note}", file=sys.stderr)  # as a warning, it would end a program under `-W error`
    if synchronizer.division.has_stage and loop_parts == "local":
        from hpctrain.model_parallel.pipeline.torch_local_stage import local_stage

        return local_stage(model, synchronizer), optimizer
    return model, optimizer


def _distribute_again(model: Any, optimizer: Any, options: Mapping[str, Any]) -> None:
    old = synchronizer_of(model, "distribute()")
    num_steps, has_filler, is_filler = old.num_steps, old.has_filler, old.is_filler
    privacy = old.privacy
    del old  # with its buckets
    close(model)
    distribute(model, optimizer, **options)
    new = synchronizer_of(model, "distribute()")
    new.num_steps, new.is_filler, new.privacy = num_steps, is_filler, privacy
    new.note_filler(is_filler=has_filler)


def distribute_with(
    model: Any,
    optimizer: Any,
    group: Group,
    settings: LoopSettings,
    *,
    placements: Mapping[str, LayerPlacement] | None = None,
    example_inputs: Any = (),
    read_gradients: bool = False,
    warn: Callable[[str], None] = warn_caller,
    loop_parts: str | None = None,
) -> Synchronizer:
    """`distribute`, with sections of the settings and a seed that are checked already. All ranks."""
    parallel, training, _, _ = settings
    placed = _placements_of(model, placements, parallel.tensor)
    if not is_torch(model):  # ranks with a torch module have compared its devices
        group.agree_on_path(like_weights(model))
    mesh = Plan.fit(parallel, group.size, group.topology.nodes)
    if is_torch(model):
        from hpctrain.parallel.adapters.torch_checks import require_features
        from hpctrain.parallel.loop_state.torch_loaded_parts import check_optimizer_parts

        require_features(mesh.axes, shards_weights=parallel.shard == "parameters", has_placements=bool(placed))
        check_optimizer_parts(model, one_or_more(optimizer), group, mesh)

    # Often no rank has whole gradients. GradScaler needs them in float32, which only the ranks that update them have.
    has_shards = is_torch(model) and parallel.shard in ("gradients", "parameters")
    if placed or has_shards or mesh.axes["pipeline"] > 1 or training.precision == "fp16_mixed":
        read_gradients = False

    if placed or divides_model(mesh.axes):
        from hpctrain.model_parallel.divide import divide

        synchronizer = divide(
            model,
            optimizer,
            group,
            mesh,
            settings,
            placements=placed,
            are_own_placements=placements is None,
            example_inputs=example_inputs,
            read_gradients=read_gradients,
            warn=warn,
            loop_parts=loop_parts,
        )
    else:
        plan = _plan_for_replicas(model, optimizer, group, mesh, settings, loop_parts)
        synchronizer = apply_plan(plan, model, optimizer, settings, read_gradients=read_gradients, warn=warn)
        _serve_loop(model, synchronizer)
    register(model, optimizer, synchronizer)
    _keep_memory(model)
    return synchronizer


def _plan_for_replicas(
    model: Any, optimizer: Any, world: Group, mesh: Mesh, settings: LoopSettings, loop_parts: str | None
) -> Plan:
    """Prepare a model that each replica has whole, and build its plan. All ranks."""
    parallel, training, _, _ = settings
    ranks = world.rank_group
    notes: Sequence[str] = ()
    if is_torch(model):
        from hpctrain.parallel.adapters.torch_checks import check_trained
        from hpctrain.torch_support.tracing.torch_deferred_init import why_whole

        check_trained(model)
        notes = why_whole(model)
        ranks.each(lambda: _allocate_weights(model, optimizer, is_sharded=parallel.shard == "parameters"))
    if training.checkpoint_activations:
        from hpctrain.parallel.torch_activation_checkpointing import recompute_activations

        ranks.each(lambda: recompute_activations(model))
    with groups_of(mesh, world) as groups:
        return build_plan(model, optimizer, world, groups, settings, notes=notes, loop_parts=loop_parts)


def _apply_own_plan(plan: Plan, model: Any, optimizer: Any, *, read_gradients: bool, clip_norm: float) -> None:
    """The model is what the plan expects on this rank: a whole one, or a part that the user has made. All ranks."""
    if is_torch(model):
        _allocate_weights(model, optimizer, is_sharded=False)
    synchronize = partial(
        Synchronizer, plan, model, optimizer, read_gradients=read_gradients, clip_norm=clip_norm, warn=warn_caller
    )
    if divides_model({axis: group.size for axis, group in plan.axes.items()}):
        from hpctrain.model_parallel.divide import parameter_groups, show_whole_state
        from hpctrain.model_parallel.loop_division import LoopDivision

        whole_groups = parameter_groups(one_or_more(optimizer))
        synchronizer = synchronize(division=LoopDivision)
        synchronizer.serve_loop(model)
        show_whole_state(model, synchronizer, whole_groups)
    else:
        synchronizer = synchronize()
        _serve_loop(model, synchronizer)
    register(model, optimizer, synchronizer)
    _keep_memory(model)


def _allocate_weights(module: Any, optimizer: Any, *, is_sharded: bool) -> None:
    """Give memory to the weights that `deferred_init` has left without, and to their optimizer state."""
    from hpctrain.torch_support.tracing.torch_deferred_init import materialize, stand_in, standing_in
    from hpctrain.torch_support.tracing.torch_initial_state import allocate_initial_state, repeat_initial_state

    repeat_initial_state(one_or_more(optimizer))
    if is_sharded:
        stand_in(module)  # the buckets fill and shard one weight after the other
        return
    with standing_in(module):
        materialize(module.parameters())
        allocate_initial_state(one_or_more(optimizer))


def _serve_loop(model: Any, synchronizer: Synchronizer) -> None:
    synchronizer.serve_loop(model)
    if is_torch(model):
        from hpctrain.parallel.loop_state.torch_loop_state import TorchLoopState

        synchronizer.loop_state = TorchLoopState(model, synchronizer)


def _keep_memory(model: Any) -> None:
    if not (is_on_gpu(model) or has_allocator_settings()):
        keep_freed_memory()  # each step allocates the same sizes


def _placements_of(model: Any, given: Mapping[str, Any] | None, tensor: object) -> Mapping[str, LayerPlacement]:
    """Those that are `given`; for None, those that the model defines if the setting `tensor` may split it."""
    if given:
        from hpctrain.model_parallel.placements import as_placements

        return as_placements(given)
    if given is None and tensor != 1:
        from hpctrain.model_parallel.tensor.own_placements import own_placements

        return own_placements(model)
    return {}


def _close_if_trained(model: Any) -> None:
    """A second `distribute` after steps begins a new phase of training, usually with another optimizer. All ranks."""
    if is_distributed_whole(model):
        synchronizer = synchronizer_of(model, "distribute()")
        if any(synchronizer.plan.world.comm.gather_objects(synchronizer.num_steps)):
            warn("distribute() of a distributed model", "hpctrain.close(model) before it", stacklevel=3)
            close(model)


def consensus(model: Any, *, rank0_only: bool | None = None) -> AbstractContextManager[object]:
    """A context in which every rank has the common weights of a distributed model, bitwise identical.

        with hpctrain.consensus(model):
            evaluate(model)
            torch.save(model.state_dict(), "model.pt")

    If each rank has its own weights (gossip, local_sgd, diloco), these are their mean, and afterwards each rank has its
    own again. With servers or shared weights (parameter_server, hogwild) they are the newest ones. With other
    strategies ranks agree after each step, so this changes nothing. All ranks must enter and leave the context, between
    two steps.

    In a pipeline, each rank gets the weights of all stages; with `rank0_only`, only rank 0 does. By default that is so
    if the model was made by `deferred_init`, if some rank has no memory for it, and with `parts="local"`. A change of a
    weight lasts if the ranks of its own stage make it. `model` may also be a deep copy of a model in stages, such as an
    `AveragedModel`.

    Raises ModelError for a model that is not distributed.
    """
    if copies_in_stages(model):
        return whole_copies(model, "calls hpctrain.consensus() of a copy", rank0_only=rank0_only)
    return _consensus(synchronizer_of(model, "consensus()"), rank0_only=rank0_only)


@contextmanager
def _consensus(synchronizer: Synchronizer, *, rank0_only: bool | None) -> Iterator[None]:
    plan, division, state = synchronizer.plan, synchronizer.division, synchronizer.loop_state
    synchronizer.meet("calls hpctrain.consensus()")
    if rank0_only is None:
        rank0_only = not division.fits_everywhere()
    is_wanted = not (rank0_only and plan.world.rank)
    with ExitStack() as stack:
        if state:
            stack.enter_context(
                synchronizer.state.gathering.entered(partial(state.with_master_weights, rank0_only=rank0_only))
            )
        stack.enter_context(synchronizer.state.consensus())
        stack.enter_context(synchronizer.state.gathering.entered(partial(division.whole_stages, is_wanted=is_wanted)))
        if state:
            stack.enter_context(state.serving())
        yield
    division.note_new_weights("leaves hpctrain.consensus()")


def gradient_norm(model: Any) -> float:
    """The Euclidean norm of the gradient of a whole distributed model, on any mesh, before `clip_norm` is applied.

    After `backward()` or `forward_backward` it is that of the gradients as they are; after `optimizer.step()` that of
    the gradients that the step got. All ranks must call it, except after a step with `clip_norm`. If each rank has its
    own weights (gossip, local_sgd), it has its own norm.

    Raises ModelError for a model that is not distributed.
    """
    return synchronizer_of(model, "gradient_norm()").current_gradient_norm()


def close(model: Any) -> None:
    """Undo `distribute`: afterwards model and optimizers are ordinary ones, separate on each rank.

    Every rank gets, in its own memory, what a checkpoint would contain: the common weights and buffers (see
    `consensus`), and the complete optimizer state. If each rank had its own optimizer (gossip, local_sgd, diloco,
    hogwild), this is the state of rank 0. State of the strategy itself is dropped: compression errors, outer momentum,
    unfinished averages. Gradients are dropped as well: `p.grad` is None, or 0 in `hpctrain.nn`. Shared memory, threads
    and communicators of this model are released; the group stays open. The model may be distributed again, also with
    another strategy. Closing the last model also undoes the changes to torch; see docs/reference/torch.md.

    In a pipeline each rank gets all stages. If the model was made by `deferred_init`, or if some rank has no memory for
    all weights and their state, each keeps those of its own stage only, under their names in the whole model.

    All ranks must call this, between two steps; so do not call it in a `finally` block, which only some ranks may reach
    after an exception. It may be called after an exception that all ranks have caught. It temporarily needs memory for
    weights and state twice.

    Raises ModelError for a model that is not distributed, and for optimizers that share parameters; the model is then
    unchanged.
    """
    with freeing_everything():  # also shared memory
        with with_all_stages(model, synchronizer_of(model, "close()").optimizers):
            synchronizer_of(model, "close()").close()
        unregister(model)
    if not distributed_models():
        patches.undo()
