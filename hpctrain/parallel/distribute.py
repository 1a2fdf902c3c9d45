"""`distribute`: turns an ordinary training loop into one that runs on all ranks."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from numbers import Real
from typing import Any, TypeVar

from hpctrain.arrays.freed_memory import freeing_everything, keep_freed_memory
from hpctrain.collectives.group import Group
from hpctrain.deprecated import warn
from hpctrain.errors import InputError, ModelError, SettingsError
from hpctrain.job.load import check_settings, load_parallel
from hpctrain.job.settings import Parallel
from hpctrain.launch.world import init
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.rank_group import RankGroup
from hpctrain.parallel.agreement import Description, agree, describe, describe_settings
from hpctrain.parallel.distribution import Distribution
from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.model_parallel import (
    broadcast_all,
    check_domain,
    check_tensor,
    for_stages,
    share_images,
    share_layers,
)
from hpctrain.parallel.plan import Plan, schedule_of
from hpctrain.parallel.precision import Precision
from hpctrain.parallel.registry import (
    check_new,
    distribution_of,
    is_distributed_whole,
    register,
    register_cut,
    unregister,
)
from hpctrain.parallel.tensor.placements import LayerPlacement, as_placements, own_placements
from hpctrain.parallel.trainable import one_or_more

M = TypeVar("M")
O = TypeVar("O")  # noqa: E741

_OF_PLAN = {"algorithm", "accumulate_batches", "bucket_bytes", "seed", "precision", "verify_every", "verify_action"}
_IN_JOB = {  # allowed values, as in a job
    "accumulate_batches": "training.accumulate",
    "clip_norm": "training.clip_norm",
    "precision": "training.precision",
    "verify_every": "comm.verify_every",
    "verify_action": "comm.verify_action",
}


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
    """Train `model` with all ranks, in an ordinary training loop.

    Call it once, after moving the model to its device. All ranks get the weights of rank 0. From then on, when
    `backward()` returns, every `p.grad` is the mean over ranks, and each rank may read, clip or change its own copy.
    After `optimizer.step()` all ranks have the same weights. If ranks have batches of different sizes, scale the loss
    by `group.size * samples_here / samples_everywhere` to get the mean over samples.

    Args:
        model: a torch module, or a model of `hpctrain.nn`.
        optimizer: any torch optimizer of its parameters that needs no closure, or one of `hpctrain.optim`. For a torch
            module it may be a list of all optimizers that will make steps, for different parameters or the same ones.
        strategy: a value of the setting `parallel.strategy`; "auto": all_reduce; or a `Plan`.
        group: the ranks; default: those of `hpctrain.init()`.
        read_gradients: False: the loop does not use `p.grad` between `backward()` and `step()`. Gradients are then
            averaged once for all backward passes of a step (`accumulate_batches`), and only where they are needed.
            The loop must call `zero_grad()` for every step.
        clip_norm: largest norm of the averaged gradient over all parameters; 0: no clipping. Needed to clip with
            `read_gradients=False`.
        placements: with `tensor=2` or more, how the layers of a torch module are divided among ranks, by their names:
            `{"blocks.*.expansion": column(), "blocks.*.projection": row()}`; see docs/howto/tensor.md. Default: as
            the model defines them, by a method `tensor_placements()` or the `tp_plan` of transformers. Gradients
            are then as with `read_gradients=False`.
        example_inputs: inputs of the module for a few samples, the same on all ranks: one tensor, a tuple of several,
            or a dict by argument name. With `placements`, and with `domain=2` or more, they are used to check before
            training that several ranks compute the same as one process. With `pipeline=2` or more they show where to
            cut a module that does not define it.
        parallel_settings: settings of the section `parallel` of a job, e.g. `gradient_sync`, and `algorithm`,
            `accumulate_batches`, `bucket_bytes`, `seed`, `precision`, `verify_every` and `verify_action` of
            `Plan.build`.

    With the strategies gossip, local_sgd, diloco and hogwild, and with servers that are not synchronous, each rank has
    its own weights; inside the context `hpctrain.consensus(model)` it has the common ones. With hogwild and servers,
    ranks must enter this context at the end.

    If a parameter has no gradient on some ranks, these count as zero in the mean. If it has none on any rank, it is not
    updated. A warning names such parameters once.

    Several optimizers may step in turn or one after the other. With `read_gradients=False`, and if each rank has its
    own weights, each must make one step per average, also on a rank without samples.

    Returns the same model and the same optimizer. All ranks must call this, and must call `step()` the same number of
    times, unless the loop runs in `hpctrain.uneven`.

    Raises subclasses of InputError for invalid settings, and ModelError for what cannot be distributed: a model or an
    optimizer of an unknown library, an optimizer of other parameters, one that needs a closure or sparse gradients, and
    models, optimizers or settings that differ between ranks. All ranks then raise the same error, and model and
    optimizer are unchanged.
    """
    _close_if_trained(model)
    says_itself = placements is None and parallel_settings.get("tensor", 1) != 1
    placed = own_placements(model) if says_itself else as_placements(placements or {})
    given = {
        "placements": repr({name: str(its) for name, its in placed.items()}),
        "read_gradients": read_gradients,
        "clip_norm": clip_norm,
        "strategy": strategy,
        **parallel_settings,
    }
    group = strategy.world if isinstance(strategy, Plan) else group or init()

    def description() -> Description:
        check_new(model)
        return {**describe_settings(given), **describe(model, one_or_more(optimizer))}

    agree(group, description)
    _check_arguments(given)
    layers = images = None
    if isinstance(strategy, Plan):
        _materialize(model)
        plan = strategy
    else:
        of_plan = {name: parallel_settings.pop(name) for name in _OF_PLAN & parallel_settings.keys()}
        if (experts := parallel_settings.get("experts", 1)) != 1:
            raise SettingsError(
                f"parallel.experts={experts}: experts can only be distributed for built-in models, with `python -m "
                "hpctrain.train`: omit experts=..."
            )
        others = {  # of the built-in models, a unet can be combined with most settings
            "model": {"kind": "unet", "engine": "torch" if is_torch(model) else "numpy"},
            "training": {"precision": of_plan.get("precision", "full")},
        }
        asked = {"strategy": Parallel().strategy if strategy == "auto" else strategy, **parallel_settings}
        settings = load_parallel(asked, others)
        mesh = Plan.fit(settings, group.size, group.topology.nodes)
        _refuse_settings_of_jobs(settings, of_plan.get("precision", "full"), model)
        if mesh.axes["domain"] > 1 or not (placed or mesh.axes["pipeline"] > 1):
            _materialize(model)
        elif is_torch(model) and group.rank == 0:
            from hpctrain.tracing.torch_deferred_init import why_whole

            module: Any = model
            for note in why_whole(module):
                warnings.warn(note, stacklevel=2)
        with _axes_of(mesh, group) as axes:
            if mesh.axes["domain"] > 1:
                check_domain(model, mesh, example_inputs)
                images = share_images(model, example_inputs, axes["domain"], group)
            if placed or mesh.axes["tensor"] > 1:
                check_tensor(model, optimizer, mesh, placed, example_inputs, of_plan.get("precision", "full"))
                if says_itself and mesh.axes["pipeline"] > 1:
                    placed = for_stages(model, placed)
                layers, read_gradients = share_layers(model, placed, example_inputs, axes["tensor"], group), False
            if mesh.axes["pipeline"] > 1:
                if (batches := of_plan.get("accumulate_batches", 1)) > 1:
                    raise SettingsError(
                        f"accumulate_batches={batches}: with pipeline stages, forward_backward() gets all samples of a "
                        "step at once, and divides them: use micro_batches=... instead"
                    )
                seed = of_plan.get("seed", 0)
                stage = _stage(model, optimizer, settings, mesh, group, seed, layers, example_inputs)
                model, read_gradients = stage, False
            elif layers:
                layers.place(one_or_more(optimizer))
            if layers:
                of_plan["parts"] = layers.parts
            plan = Plan.build(group, model, optimizer, settings, axes=axes, **of_plan)
        if plan.world.rank == 0:
            for note in plan.notes:
                warnings.warn(note, stacklevel=2)
    try:
        distribution = Distribution(
            plan, model, optimizer, read_gradients=read_gradients, clip_norm=clip_norm, warn=warnings.warn
        )
    except InputError:  # raised by all ranks
        if plan is not strategy:
            plan.close_unused()
        raise
    distribution.layers = layers or images
    if images:
        images.take_over()
    register(model, optimizer, distribution)
    return model, optimizer


def _check_arguments(given: Mapping[str, Any]) -> None:
    """Raise SettingsError, with the name of the argument, for a value that a job could not have."""
    if not isinstance(bucket_bytes := given.get("bucket_bytes", 0), Real):
        raise SettingsError(f"bucket_bytes is {bucket_bytes!r}, but must be a number of bytes")
    try:
        check_settings({_IN_JOB[name]: value for name, value in given.items() if name in _IN_JOB})
    except SettingsError as error:
        if "training.accumulate" not in str(error):
            raise
        raise SettingsError(f"accumulate_batches: {error}") from None


def _close_if_trained(model: Any) -> None:
    """A second `distribute` after steps begins a new phase of training, usually with another optimizer. All ranks."""
    if is_distributed_whole(model):
        distribution = distribution_of(model, "distribute()")
        if any(distribution.plan.world.comm.gather_objects(distribution.num_steps)):
            warn("distribute() of a distributed model", "hpctrain.close(model) before it", stacklevel=3)
            close(model)


@contextmanager
def _axes_of(mesh: Mesh, group: Group) -> Iterator[Mapping[str, Group]]:
    """The groups of `Plan.axes_of`, which are closed if the model is refused in this context. All ranks."""
    axes = Plan.axes_of(mesh, group)
    try:
        yield axes
    except InputError:  # raised by all ranks
        Plan.close_axes(axes, group)
        raise


def _refuse_settings_of_jobs(settings: Parallel, precision: str, model: Any) -> None:
    """Raise SettingsError for what only works with `python -m hpctrain.train`."""
    if Precision(precision).scales:
        raise SettingsError(
            "precision=fp16_mixed needs a loss scale that changes between steps, which only `python -m "
            "hpctrain.train` supports: use bf16_mixed"
        )
    if settings.balance != "equal":
        raise SettingsError(
            f"parallel.balance={settings.balance}: in your own loop you choose the samples of each rank: omit "
            "balance=..."
        )
    if settings.sequence_parallel:
        raise SettingsError(
            "parallel.sequence_parallel=true only works with built-in models and `python -m hpctrain.train`: "
            "omit sequence_parallel=..."
        )
    if settings.shard == "parameters" and not is_torch(model):
        raise SettingsError(
            'parallel.shard=parameters does not work for layers of hpctrain.nn in your own loop: use shard="gradients"'
        )
    if settings.tensor_communication == "central":
        raise SettingsError(
            "parallel.tensor_communication=central only works with `python -m hpctrain.train`: omit "
            "tensor_communication=..."
        )


def _materialize(model: Any) -> None:
    """Allocate all weights that `deferred_init` has left without memory."""
    if is_torch(model):
        from hpctrain.tracing.torch_deferred_init import materialize

        materialize(model.parameters())


def _stage(
    model: Any,
    optimizer: Any,
    settings: Parallel,
    mesh: Mesh,
    group: Group,
    seed: int,
    layers: Any,
    example_inputs: Any,
) -> Any:
    """The part of a model that this rank has if it is cut into stages; its optimizers update only this part. All ranks.

    `layers`: the layers of the whole model that ranks divide, if any.
    """
    if not is_torch(model):
        raise ModelError(
            "in your own loop, only torch modules can be cut into stages: use parallel.pipeline=1, or a job file"
        )
    from hpctrain.parallel.pipeline.torch_stage import TorchStage, keep_own
    from hpctrain.tracing.torch_deferred_init import standing_in, without_memory

    if layers:
        layers.check_stages()
    ranks = RankGroup(group.rank, group.size, group.comm.gather_objects)
    stages, number = mesh.axes["pipeline"], mesh.coordinates(group.rank)["pipeline"]
    deferred = without_memory(model)
    with standing_in(model):
        stage = ranks.each(
            lambda: TorchStage(model, schedule_of(settings, stages, stages), settings.cut, number, seed, example_inputs)
        )
        broadcast_all(model, group, but=deferred)
        keep_own(one_or_more(optimizer), stage)
        if layers:
            layers.keep(stage)
            layers.place(one_or_more(optimizer))
        else:
            _materialize(stage)
        ranks.each(stage.prepare_backward)
        stage.free_others()
    register_cut(model, stage)
    keep_freed_memory()  # each micro-batch allocates the same sizes
    return stage


def consensus(model: Any) -> AbstractContextManager[object]:
    """A context in which every rank has the common weights of a distributed model, bitwise identical.

        with hpctrain.consensus(model):
            evaluate(model)
            torch.save(model.state_dict(), "model.pt")

    If each rank has its own weights (gossip, local_sgd, diloco), these are their mean, and afterwards each rank has its
    own again. With servers or shared weights (parameter_server, hogwild) they are the newest ones. With other
    strategies ranks agree after each step, so this changes nothing. All ranks must enter and leave the context, between
    two steps.

    In a pipeline, each rank has its own stage, and on rank 0 `model.state_dict()` is that of the whole model, for which
    it needs the memory.

    Raises ModelError for a model that is not distributed.
    """
    return _consensus(model, distribution_of(model, "consensus()"))


@contextmanager
def _consensus(model: Any, distribution: Distribution) -> Iterator[None]:
    in_stages = distribution.plan.placement.num_stages > 1
    with distribution.consensus(), model.whole_state(distribution.plan.world) if in_stages else nullcontext():
        yield


def close(model: Any) -> None:
    """Undo `distribute`: afterwards model and optimizers are ordinary ones, separate on each rank.

    Every rank gets, in its own memory, what a checkpoint would contain: the common weights and buffers (see
    `consensus`), and the complete optimizer state. If each rank had its own optimizer (gossip, local_sgd, diloco,
    hogwild), this is the state of rank 0. State of the strategy itself is dropped: compression errors, outer momentum,
    unfinished averages. Gradients are dropped as well: `p.grad` is None, or 0 in `hpctrain.nn`. Shared memory, threads
    and communicators of this model are released; the group stays open. The model may be distributed again, also with
    another strategy.

    In a pipeline each rank keeps the weights and state of its own stage only, under their names in the whole model. To
    get the whole model, create it again, and load the `state_dict()` of each stage.

    All ranks must call this, between two steps; so do not call it in a `finally` block, which only some ranks may reach
    after an exception. It may be called after an exception that all ranks have caught. It temporarily needs memory for
    weights and state twice.

    Raises ModelError for a model that is not distributed, and for optimizers that share parameters; the model is then
    unchanged.
    """
    with freeing_everything():  # also shared memory
        placement = distribution_of(model, "close()").plan.placement
        distribution_of(model, "close()").close()
        unregister(model)
        if placement.num_stages > 1:
            model.close()
