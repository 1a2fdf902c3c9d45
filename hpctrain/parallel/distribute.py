"""`distribute`: turns an ordinary training loop into one that runs on all ranks.

This is where the core chooses `model_parallel/`: only for a mesh that has more than replicas, or for placements.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from hpctrain.arrays.freed_memory import freeing_everything, keep_freed_memory
from hpctrain.base.notes import OPEN_RUNS, warn_caller
from hpctrain.base.printable import say
from hpctrain.collectives.group import Group
from hpctrain.job.loop_settings import check_arguments, load_loop_settings
from hpctrain.job.settings import Parallel
from hpctrain.launch.environment import has_allocator_settings, refuse_local_parts
from hpctrain.launch.rehearsal_orders import rehearsal_orders
from hpctrain.launch.world import init
from hpctrain.layout.mesh import Mesh
from hpctrain.parallel.apply_settings import LoopSettings, apply_plan, build_plan, groups_of
from hpctrain.parallel.checks.agreement import Description, agree, describe, describe_settings
from hpctrain.parallel.division import divides_model
from hpctrain.parallel.memory import is_on_gpu, is_torch, like_weights
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.registry import (
    check_new,
    copies_in_stages,
    distributed_models,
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
    **parallel_settings: Any,
) -> tuple[M, O]:
    """Prepare a model and its optimizer, so that an ordinary training loop trains the model with all ranks.

    All ranks must call this once, after they have moved the model to its device. All ranks then have the weights of
    rank 0. When `backward()` returns, every `p.grad` is the mean over the ranks, and each rank may read, clip or change
    its own copy. After `optimizer.step()`, all ranks have the same weights. All ranks must call `step()` the same
    number of times, unless the loop is inside `hpctrain.uneven`. For words such as replica, stage and mesh, see
    docs/reference/glossary.md.

    If ranks have batches of different sizes, multiply the mean loss of a rank by
    `group.size * samples_here / samples_everywhere` to get the mean over all samples. `Run.mean` and `forward_backward`
    do that for you.

    Args:
        model: a torch module, or a model of `hpctrain.nn`.
        optimizer: a torch optimizer of the model's parameters, or an optimizer of `hpctrain.optim`. For a torch module,
            you may pass a list of all optimizers that will make steps. They may have different parameters or the same
            ones.
        strategy: how the replicas (the copies of the model) share their work: "all_reduce", "central",
            "parameter_server", "hogwild", "gossip", "local_sgd" or "diloco". See docs/strategies.md. Here, "auto" means
            "all_reduce". You may also pass a `Plan`.
        group: the ranks that train the model. Default: all ranks, as `hpctrain.init()` returns them.
        read_gradients: with False, gradients are averaged only once for all backward passes of a step, and only on the
            ranks that need them. In a torch module, `p.grad` still behaves like the whole mean. But each use of it,
            such as `p.grad.norm()`, is then a collective operation, which all ranks must call. See docs/own_loop.md.
            Pipelines, placements, sharded gradients or parameters of a torch module, and "fp16_mixed" always work as
            with False. In a model of `hpctrain.nn`, `gradient` then has only this rank's share: clip with `clip_norm`.
        clip_norm: the largest allowed norm of the averaged gradient of all parameters. 0 means no clipping.
        placements: with `tensor=2` or more, a dict that says how each layer is split among ranks, such as
            `{"blocks.*.expansion": column(), "blocks.*.projection": row()}`. See docs/tensor.md. Default: what the
            model's method `tensor_placements()` returns, or the `tp_plan` of a model of transformers.
        example_inputs: the inputs of the module for a few samples, the same on all ranks. Pass one tensor, a tuple of
            arguments, or a dict of arguments by name. With `placements`, and with `domain=2` or more, they are used to
            check that several ranks compute the same as one process. With `pipeline=2` or more, they are used to find
            where the module can be cut, if the module does not define that.
        parallel_settings: the further keywords that are listed below.

    These are the usual keywords:

    - `shard`: what is split among the replicas, to save memory. "optimizer" splits the optimizer state, "gradients"
      also the gradients, and "parameters" also the weights, as ZeRO stages 1, 2 and 3 do. Default: "none".
    - `pipeline`: the number of stages into which the model is cut. Default: 1.
    - `micro_batches`: the number of parts into which a pipeline cuts a batch. Default: four for each stage.
    - `tensor`: the number of ranks that compute each layer together (tensor parallelism). Default: 1.
    - `domain`: the number of ranks that compute each sample together, each a part of the sample. Default: 1.
    - `precision`: "bf16_mixed" or "fp16_mixed" trains a torch module in mixed precision. Default: "full".
    - `accumulate_batches`: the number of backward passes in each step. With `read_gradients=False`, only the last of
      these passes communicates. Default: 1.
    - `compression`: "fp16", "bf16", "int8", "sign", "top_k", "random_k" or "powersgd" compresses the gradients before
      they are sent. Default: "none".
    - `gradient_sync`: with "node_shared", the ranks of a node share one copy of the weights. With "replicated", each
      rank has its own copy. The default, "auto", shares the weights if the model and the optimizer allow it.
    - `algorithm`: the all-reduce algorithm for the gradients, such as "ring", if each rank has its own copy of the
      weights. Default: "auto".
    - `seed`: the seed of the random numbers that a strategy or a compression draws. Default: 0.

    The other keywords have the meaning and the default of the setting with the same name, in the section "parallel" or
    "comm" of docs/reference/settings.md:

    - The mesh, which arranges the ranks in a grid with one axis for each kind of parallelism: `data`, `order`.
    - The comparison of a split model with the whole model: `check`.
    - Sharding: `shard_group`.
    - Pipelines: `schedule`, `chunks`, `cut`.
    - Tensor parallelism: `tensor_communication`.
    - Messages: `bucket_bytes`.
    - Checks that ranks have the same weights: `verify_every`, `verify_action`.
    - Compression: `compression_ratio`, `compression_rank`, `compression_precision`, `error_feedback`.
    - Parameter servers: `num_servers`, `dedicated_servers`, `keys`, `consistency`, `max_staleness`.
    - Hogwild: `locking`.
    - Gossip: `topology`, `mixing_matrix`, `gossip`, `overlap`.
    - Local SGD and DiLoCo: `sync_every`, `sync_growth`, `outer_lr`, `outer_momentum`, `elasticity`, `fragments`,
      `overlap`.
    - Only for jobs, so any value but the default is refused here: `allow_approximate`, `trial_seconds`, `balance`,
      `sequence_parallel`, `split_block_inputs`, `experts`.

    With the strategies gossip, local_sgd, diloco and hogwild, and with parameter servers that are not synchronous, each
    rank has its own weights, which differ from those of the other ranks. Inside `with hpctrain.consensus(model):`, all
    ranks have the common weights. With hogwild and with parameter servers, all ranks must enter that context at the end
    of training.

    If a parameter has no gradient on some ranks, these ranks count as zero in the mean. If it has no gradient on any
    rank, it is not updated. A warning names such parameters once.

    Several optimizers may take turns from one batch to the next, or all step after the same backward pass. If each rank
    has its own weights, each optimizer must make one step for each average, also on a rank without samples.

    Returns:
        The same model and the same optimizer, as a pair.

    Raises a subclass of InputError for invalid settings. Raises ModelError if the model or the optimizer is of an
    unknown library, if the optimizer has other parameters or needs sparse gradients, and if models, optimizers or
    settings differ between ranks. All ranks then raise the same error. The model and the optimizer stay unchanged,
    except that a model that fails the check with `example_inputs` has the weights of rank 0.

    Example:
        model, optimizer = hpctrain.distribute(model, optimizer, shard="optimizer", clip_norm=1.0)
        mine = slice(world.rank, None, world.size)  # each rank takes other samples
        optimizer.zero_grad()
        loss_fn(model(x[mine]), y[mine]).backward()
        optimizer.step()
    """
    # All ranks must have the same model and arguments.
    placed = _placements_of(model, placements, parallel_settings.get("tensor", 1))
    group = strategy.world if isinstance(strategy, Plan) else group or init()
    arguments = {"strategy": strategy, "clip_norm": clip_norm, **parallel_settings}

    def description() -> Description:
        refuse_local_parts(arguments.get("parts"))
        check_new(model)
        shown = repr({name: str(placement) for name, placement in placed.items()})
        settings = describe_settings({"placements": shown, "read_gradients": read_gradients, **arguments})
        return {**settings, **describe(model, one_or_more(optimizer))}

    agree(group, description)

    # Apply the user's own plan, or the one that the settings describe.
    if isinstance(strategy, Plan):
        check_arguments(arguments)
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
        is_for_loop=True,
    )

    # What a loop needs, and the model of a job does not.
    if is_torch(model):
        from hpctrain.parallel.adapters.torch_unfreezing import watch_unfreezing
        from hpctrain.parallel.torch_compiled_overlap import watch_compilation

        module: Any = model
        options = {"group": group, "read_gradients": read_gradients, **arguments}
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
    is_for_loop: bool = False,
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
            is_for_loop=is_for_loop,
        )
    else:
        plan = _plan_for_replicas(model, optimizer, group, mesh, settings, is_for_loop=is_for_loop)
        synchronizer = apply_plan(plan, model, optimizer, settings, read_gradients=read_gradients, warn=warn)
        _serve_loop(model, synchronizer)
    register(model, optimizer, synchronizer)
    _keep_memory(model)
    return synchronizer


def _plan_for_replicas(
    model: Any, optimizer: Any, world: Group, mesh: Mesh, settings: LoopSettings, *, is_for_loop: bool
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
        return build_plan(model, optimizer, world, groups, settings, notes=notes, is_for_loop=is_for_loop)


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


def consensus(model: Any, *, rank0_only: bool | None = None) -> AbstractContextManager[object]:
    """Return a context in which all ranks have the same, complete weights of a distributed model.

    Use it to evaluate or to save the model. All ranks must enter and leave the context, between two steps. Inside, the
    weights of all ranks have the same bits:

    - If each rank has its own weights (gossip, local_sgd, diloco), all ranks get the mean of these weights. Afterwards,
      each rank has its own weights again.
    - With parameter_server and hogwild, all ranks get the newest weights.
    - With the other strategies, the ranks already agree after each step, so the values do not change.
    - In a pipeline, each rank gets the weights of all stages. If you change a weight inside the context, the change
      lasts only if the ranks of that weight's stage make it.

    Args:
        model: a model from `distribute`. It may also be a deep copy of a model in a pipeline, such as an
            `AveragedModel`.
        rank0_only: with True, only rank 0 gets the weights of all stages of a pipeline. The default is True in two
            cases: the model was made by `deferred_init`, or some rank has no memory for the whole model.

    Returns:
        A context manager for a `with` statement.

    Raises ModelError if the model is not distributed.

    Example:
        model, optimizer = hpctrain.distribute(model, optimizer, strategy="local_sgd")
        loss_fn(model(x), y).backward()
        optimizer.step()
        with hpctrain.consensus(model):  # all ranks
            if world.rank == 0:
                torch.save(model.state_dict(), "model.pt")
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
    """Return the Euclidean norm of the gradient of a whole distributed model, before `clip_norm` is applied.

    It works on any mesh, also if a rank has only a part of the gradient. After `backward()` or `forward_backward`, it
    is the norm of the current gradients. After `optimizer.step()`, it is the norm of the gradients that the step has
    used. If each rank has its own weights (gossip, local_sgd), each rank gets its own norm.

    All ranks must call this. The exception is a model with `clip_norm`: after `optimizer.step()`, one rank may call it
    alone.

    Args:
        model: a model from `distribute`.

    Returns:
        The norm, as a Python float.

    Raises ModelError if the model is not distributed.

    Example:
        model, optimizer = hpctrain.distribute(model, optimizer, shard="gradients")
        loss_fn(model(x), y).backward()
        norm = hpctrain.gradient_norm(model)  # all ranks
        if world.rank == 0:
            print(f"the gradient has the norm {norm:.3f}")
    """
    return synchronizer_of(model, "gradient_norm()").current_gradient_norm()


def close(model: Any) -> None:
    """Undo `distribute`, so that each rank has an ordinary model and ordinary optimizers again.

    Every rank gets, in its own memory, what a checkpoint would contain: the common weights and buffers (see
    `consensus`), and the complete optimizer state. If each rank had its own optimizer state (gossip, local_sgd, diloco,
    hogwild), all ranks get the state of rank 0. The state of the strategy is dropped: compression errors, outer
    momentum and unfinished averages. Gradients are dropped too: `p.grad` is None, and a gradient of `hpctrain.nn` is 0.

    In a pipeline, each rank gets all stages. There are two exceptions: the model was made by `deferred_init`, or some
    rank has no memory for all weights and their optimizer state. Each rank then keeps only the weights of its own
    stage, under the names that they have in the whole model.

    The shared memory, threads and communicators of this model are released, but the group stays open. You may
    distribute the model again, also with another strategy. Closing the last model also undoes hpctrain's changes to
    torch: see docs/reference/torch.md.

    All ranks must call this, between two steps. So do not call it in a `finally` block, which only some ranks may reach
    after an exception. You may call it after an exception that all ranks have caught. During the call, a rank needs
    memory for two copies of the weights and the optimizer state.

    Args:
        model: a model from `distribute`.

    Raises ModelError, and leaves the model unchanged, if the model is not distributed, or if its optimizers share
    parameters.

    Example:
        model, optimizer = hpctrain.distribute(model, optimizer, shard="parameters")
        loss_fn(model(x), y).backward()
        optimizer.step()
        hpctrain.close(model)  # all ranks
        if world.rank == 0:
            outputs = model(x)  # needs no other rank
    """
    with freeing_everything():  # also shared memory
        synchronizer_of(model, "close()").close()
        unregister(model)
    if not distributed_models():
        patches.undo()
