"""`distribute`: turns an ordinary training loop into one that runs on all ranks."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Literal, TypeVar

from hpctrain.arrays.freed_memory import freeing_everything, keep_freed_memory
from hpctrain.assembly.parallelize import parallelize
from hpctrain.collectives.group import Group
from hpctrain.deprecated import warn
from hpctrain.errors import SettingsError
from hpctrain.job.loop_settings import check_arguments, load_loop_settings
from hpctrain.job.settings import Comm, Parallel, Training
from hpctrain.launch.environment import has_allocator_settings
from hpctrain.launch.rehearsal_orders import rehearsal_orders
from hpctrain.launch.world import init
from hpctrain.model_parallel.nn_user_model import NnLoopModel
from hpctrain.model_parallel.placements import LayerPlacement, as_placements
from hpctrain.model_parallel.stage_copies import copies_in_stages, whole_copies
from hpctrain.parallel.checks.agreement import Description, agree, describe, describe_settings
from hpctrain.parallel.local_parts import (
    chosen_parts,
    register_stage,
    restore_optimizers,
    whole_module,
    with_all_stages,
)
from hpctrain.parallel.memory import is_on_gpu, is_torch, like_weights
from hpctrain.parallel.optimizers.divisions import check_shards, check_stages, why_not_divided
from hpctrain.parallel.optimizers.replicas_only import refuse_required_closures, refuse_wrappers
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.registry import (
    check_new,
    distributed_models,
    is_distributed_whole,
    register,
    register_cut,
    synchronizer_of,
    unregister,
)
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.parallel.trainable import one_or_more
from hpctrain.torch_support import patches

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
    model = whole_module(model)
    _close_if_trained(model)
    has_own = placements is None and parallel_settings.get("tensor", 1) != 1
    placed = _own_placements(model) if has_own else as_placements(placements or {})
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
    if isinstance(strategy, Plan):
        check_arguments(arguments)
        keep_state_whole = _state_keeper(model, optimizer)
        _materialize(model, optimizer)
        if loop_parts == "local":
            strategy = replace(strategy, loop_parts=loop_parts)
        synchronizer = Synchronizer(
            strategy, model, optimizer, read_gradients=read_gradients, clip_norm=clip_norm, warn=warnings.warn
        )
        synchronizer.serve_loop(model)
        keep_state_whole(synchronizer)
        register(model, optimizer, synchronizer)
        _keep_memory(model)
        return model, optimizer

    settings = load_loop_settings(arguments, "torch" if is_torch(model) else "numpy")
    if (rehearsal := rehearsal_orders()) and rehearsal.without_mesh:
        settings = (Parallel(), *settings[1:])
    given = None if has_own else placed
    synchronizer = distribute_with(
        model,
        optimizer,
        group,
        settings,
        placements=given,
        example_inputs=example_inputs,
        read_gradients=read_gradients,
        loop_parts=loop_parts,
    )
    if is_torch(model):
        from hpctrain.parallel.adapters.torch_unfreezing import watch_unfreezing

        module: Any = model
        options = {"group": group, "read_gradients": read_gradients, "parts": loop_parts, **arguments}
        options |= {"placements": placements, "example_inputs": example_inputs} if placed else {}
        watch_unfreezing(module, synchronizer, partial(_distribute_again, model, optimizer, options))
    plan = synchronizer.plan
    plan.precision.leave_scale_to_loop()
    for note in plan.notes if group.rank == 0 else ():
        warnings.warn(note, stacklevel=2)
    if synchronizer.stage and loop_parts == "local":
        from hpctrain.model_parallel.pipeline.torch_local_stage import LocalStage

        stage: Any = LocalStage(synchronizer.stage.model)
        register_stage(stage, model, synchronizer.optimizers)
        return stage, optimizer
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
    settings: tuple[Parallel, Training, Comm, int],
    *,
    placements: Mapping[str, LayerPlacement] | None = None,
    example_inputs: Any = (),
    read_gradients: bool = False,
    warn: Callable[[str], None] = warnings.warn,
    loop_parts: str | None = None,
) -> Synchronizer:
    """`distribute`, with sections of the settings and a seed that are checked already. All ranks."""
    parallel, training, comm, seed = settings
    keep_state_whole, was_whole = _state_keeper(model, optimizer), not _is_deferred(model)
    placed = placements if placements is not None else _own_placements(model) if parallel.tensor != 1 else {}
    if not is_torch(model):  # ranks with a torch module have compared its devices
        group.agree_on_path(like_weights(model))
    mesh = Plan.fit(parallel, group.size, group.topology.nodes)
    if placed or mesh.axes["tensor"] > 1:
        _check_tensor(model, optimizer, mesh.axes["tensor"], placed, example_inputs)
    divisible: LoopModule | NnLoopModel
    if is_torch(model):
        from hpctrain.model_parallel.torch_user_module import LoopModule
        from hpctrain.parallel.adapters.torch_checks import require_features
        from hpctrain.parallel.loop_state.torch_loaded_parts import check_optimizer_parts

        require_features(mesh.axes, shards_weights=parallel.shard == "parameters", has_placements=bool(placed))
        module: Any = model
        check_optimizer_parts(module, one_or_more(optimizer), group, mesh)
        if mesh.axes["pipeline"] > 1:  # before the model is cut: stages could come to different results
            refuse_wrappers(one_or_more(optimizer))
            refuse_required_closures(one_or_more(optimizer))
            check_stages(model, optimizer, group, warn)
            if parallel.shard != "none" and mesh.axes["data"] > 1:
                check_shards(model, optimizer, parallel.shard)
        divisible = LoopModule(
            module, example_inputs, placements, one_or_more(optimizer), parallel, seed, training.precision, warn
        )
    else:
        divisible = NnLoopModel(model, placed, one_or_more(optimizer))
    # GradScaler needs gradients in float32, which only the ranks that update them have.
    has_whole_gradients = not placed and mesh.axes["pipeline"] == 1 and training.precision != "fp16_mixed"
    if is_torch(model) and parallel.shard in ("gradients", "parameters"):
        has_whole_gradients = False
    stage, synchronizer = parallelize(
        divisible,
        group,
        parallel,
        training,
        comm,
        seed=seed,
        choose_cut=divisible.choose_cut,
        optimizer_of=lambda stage: optimizer,
        read_gradients=read_gradients and has_whole_gradients,
        warn=warn,
        loop_parts=loop_parts,
    )
    synchronizer.layers = divisible.take_over(shows_wholes=loop_parts != "local")
    synchronizer.serve_loop(model)
    if stage.model is not model:
        synchronizer.stage = getattr(divisible, "stage", None)
        if synchronizer.stage and synchronizer.meetings:
            synchronizer.stage.connect(synchronizer.plan, synchronizer.meetings, was_whole=was_whole)
        register_cut(model)
    keep_state_whole(synchronizer)
    register(model, optimizer, synchronizer)
    _keep_memory(model)
    return synchronizer


def _keep_memory(model: Any) -> None:
    if not (is_on_gpu(model) or has_allocator_settings()):
        keep_freed_memory()  # each step allocates the same sizes


def _state_keeper(model: Any, optimizer: Any) -> Callable[[Synchronizer], None]:
    """Call it before the model is divided, and its result afterwards."""
    groups = [[[*own["params"]] for own in getattr(one, "param_groups", ())] for one in one_or_more(optimizer)]

    def keep_whole(synchronizer: Synchronizer) -> None:
        if is_torch(model):
            from hpctrain.parallel.loop_state.torch_loop_state import TorchLoopState

            synchronizer.loop_state = TorchLoopState(model, synchronizer, groups)

    return keep_whole


def _own_placements(model: object) -> dict[str, LayerPlacement]:
    """Plain replicas import nothing of the tensor axis."""
    from hpctrain.model_parallel.tensor.own_placements import own_placements

    return own_placements(model)


def _check_tensor(model: Any, optimizer: Any, degree: int, placements: Mapping[str, Any], example_inputs: Any) -> None:
    """Raise SettingsError if the arguments do not suffice to split layers."""
    if not placements or (is_torch(model) and not len(example_inputs)):
        raise SettingsError(
            f"tensor={degree} needs placements of the layers, and example inputs to check them: distribute(..., "
            'placements={"blocks.*.expansion": hpctrain.column(), "blocks.*.projection": hpctrain.row()}, '
            'example_inputs=(inputs[:2],)). shard="parameters" needs neither'
        )
    if degree > 1 and (obstacle := why_not_divided(model, optimizer, "tensor")):
        raise SettingsError(
            f"tensor={degree}: each rank updates its parts of matrices, and {obstacle}: use one that does, such as "
            "AdamW"
        )


def _close_if_trained(model: Any) -> None:
    """A second `distribute` after steps begins a new phase of training, usually with another optimizer. All ranks."""
    if is_distributed_whole(model):
        synchronizer = synchronizer_of(model, "distribute()")
        if any(synchronizer.plan.world.comm.gather_objects(synchronizer.num_steps)):
            warn("distribute() of a distributed model", "hpctrain.close(model) before it", stacklevel=3)
            close(model)


def _is_deferred(model: Any) -> bool:
    """Whether `deferred_init` has left some weights without memory."""
    if not is_torch(model):
        return False
    from hpctrain.torch_support.tracing.torch_deferred_init import without_memory

    return bool(without_memory(model))


def _materialize(model: Any, optimizer: Any) -> None:
    """Allocate all weights that `deferred_init` has left without memory."""
    if is_torch(model):
        from hpctrain.torch_support.tracing.torch_deferred_init import materialize
        from hpctrain.torch_support.tracing.torch_initial_state import allocate_initial_state, repeat_initial_state

        materialize(model.parameters())
        repeat_initial_state(one_or_more(optimizer))
        allocate_initial_state(one_or_more(optimizer))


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
    plan, stage, state = synchronizer.plan, synchronizer.stage, synchronizer.loop_state
    synchronizer.meet("calls hpctrain.consensus()")
    if rank0_only is None:
        rank0_only = stage is not None and (plan.loop_parts == "local" or not stage.fits_everywhere())
    is_wanted = not (rank0_only and plan.world.rank)
    with ExitStack() as stack:
        if state:
            stack.enter_context(
                synchronizer.state.gathering.entered(partial(state.with_master_weights, rank0_only=rank0_only))
            )
        stack.enter_context(synchronizer.state.consensus())
        if stage:
            whole = partial(stage.whole, is_wanted=is_wanted)
            stack.enter_context(synchronizer.state.gathering.entered(whole))
        if state:
            stack.enter_context(state.serving())
        yield
    synchronizer.note_new_weights("leaves hpctrain.consensus()")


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
        stage = synchronizer_of(model, "close()").stage
        with with_all_stages(model, synchronizer_of(model, "close()").optimizers):
            synchronizer_of(model, "close()").close()
        unregister(model)
        if stage:
            stage.close()
    if not distributed_models():
        patches.undo()
