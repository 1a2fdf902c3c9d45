"""The part of `distribute` that divides a user's model: its stages, layers or samples go to several ranks."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from hpctrain.assembly.parallelize import parallelize
from hpctrain.collectives.group import Group
from hpctrain.errors import SettingsError
from hpctrain.layout.mesh import Mesh
from hpctrain.model_parallel.loop_division import LoopDivision, NnLoopDivision
from hpctrain.model_parallel.nn_loop_model import NnLoopModel
from hpctrain.model_parallel.placements import LayerPlacement
from hpctrain.parallel.apply_settings import LoopSettings
from hpctrain.parallel.division import divides_weights
from hpctrain.parallel.memory import is_torch
from hpctrain.parallel.optimizers.divisions import check_shards, check_stages, why_not_divided
from hpctrain.parallel.optimizers.replicas_only import refuse_required_closures, refuse_wrappers
from hpctrain.parallel.registry import register_cut
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.parallel.trainable import one_or_more

if TYPE_CHECKING:
    from hpctrain.model_parallel.torch_user_module import LoopModule


def divide(
    model: Any,
    optimizer: Any,
    group: Group,
    mesh: Mesh,
    settings: LoopSettings,
    *,
    placements: Mapping[str, LayerPlacement],
    are_own_placements: bool,
    example_inputs: Any,
    read_gradients: bool,
    warn: Callable[[str], None],
    is_for_loop: bool,
) -> Synchronizer:
    """See `distribute_with`. `are_own_placements`: whether the model defines them, and not the caller. All ranks."""
    parallel, training, comm, seed = settings
    optimizers = one_or_more(optimizer)

    # Refuse what does not fit before the model is cut: afterwards, stages could come to different results.
    if placements or mesh.axes["tensor"] > 1:
        _check_tensor(model, optimizer, mesh.axes["tensor"], placements, example_inputs)
    if is_torch(model) and mesh.axes["pipeline"] > 1:
        refuse_wrappers(optimizers)
        refuse_required_closures(optimizers)
        check_stages(model, optimizer, group, warn)
        if parallel.shard != "none" and mesh.axes["data"] > 1:
            check_shards(model, optimizer, parallel.shard)

    # Remember what the whole model was, and divide it.
    whole_groups, was_whole = parameter_groups(optimizers), not _is_deferred(model)
    divisible: LoopModule | NnLoopModel
    if is_torch(model):
        from hpctrain.model_parallel.torch_user_module import LoopModule

        given = None if are_own_placements else placements
        divisible = LoopModule(model, example_inputs, given, optimizers, parallel, seed, training.precision, warn)
    else:
        divisible = NnLoopModel(model, placements, optimizers, parallel)
    _, synchronizer = parallelize(
        divisible,
        group,
        parallel,
        training,
        comm,
        seed=seed,
        choose_cut=divisible.choose_cut,
        optimizer_of=lambda stage: optimizer,
        read_gradients=read_gradients,
        warn=warn,
        division=LoopDivision if is_torch(model) else NnLoopDivision,
        is_for_loop=is_for_loop,
    )

    # Let the user's code see the model of one process.
    if isinstance(divisible, NnLoopModel):
        of_layers = cast(NnLoopDivision, synchronizer.division)
        of_layers.layers, of_layers.nn_stage = divisible.placed, divisible.stage
        synchronizer.serve_loop(model)
        return synchronizer
    division = cast(LoopDivision, synchronizer.division)
    division.layers = divisible.take_over()
    division.samples = divisible.samples
    synchronizer.serve_loop(model)
    if divisible.stage:
        division.connect(divisible.stage, was_whole=was_whole)
        register_cut(model)
    show_whole_state(model, synchronizer, whole_groups)
    return synchronizer


def parameter_groups(optimizers: Sequence[Any]) -> list[list[list[Any]]]:
    """For each torch optimizer, the parameters in each of its groups."""
    return [[[*group["params"]] for group in getattr(optimizer, "param_groups", ())] for optimizer in optimizers]


def show_whole_state(model: Any, synchronizer: Synchronizer, whole_groups: Sequence[Sequence[list[Any]]]) -> None:
    """Make torch's methods for the state work. `whole_groups`: the `parameter_groups` before the model was divided."""
    if not is_torch(model):
        return
    from hpctrain.model_parallel.torch_divided_state import DividedLoopState
    from hpctrain.parallel.loop_state.torch_loop_state import TorchLoopState

    if divides_weights(synchronizer.plan):
        synchronizer.loop_state = DividedLoopState(model, synchronizer, whole_groups)
    else:
        synchronizer.loop_state = TorchLoopState(model, synchronizer)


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


def _is_deferred(model: Any) -> bool:
    """Whether `deferred_init` has left some weights without memory."""
    if not is_torch(model):
        return False
    from hpctrain.torch_support.tracing.torch_deferred_init import without_memory

    return bool(without_memory(model))
