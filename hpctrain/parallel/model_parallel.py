"""Model parallelism: ranks compute layers or samples together. For `distribute`, divides a user's model among them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Mapping
from functools import partial
from itertools import chain
from typing import Any

from hpctrain.collectives.all_reduce.split_phase import SplitPhaseSum
from hpctrain.collectives.group import Group
from hpctrain.collectives.neighbours import Neighbours
from hpctrain.errors import SettingsError
from hpctrain.layout.mesh import Mesh
from hpctrain.layout.parts import held_shape
from hpctrain.layout.rank_group import RankGroup
from hpctrain.nn.blocks import Blocks
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.parallel.memory import is_torch, why_not_sharded
from hpctrain.parallel.tensor.placements import LayerPlacement, as_placements, by_layer, own_placements


def tensor_axis(group: Group, communication: str = "distributed") -> TensorAxis:
    """For layers whose parameters are divided. All ranks of the group.

    `communication`: the setting `parallel.tensor_communication`.
    """
    if communication == "central":
        return TensorAxis(group.rank, group.size, partial(group.all_reduce, algorithm="naive"))
    return TensorAxis(group.rank, group.size, group.all_reduce, SplitPhaseSum(group).start, group.all_to_all)


def domain_axis(group: Group) -> DomainAxis:
    """For layers whose samples are divided by rows. All ranks of the group."""
    return DomainAxis(group.rank, group.size, Neighbours(group).swap, group.all_reduce, group.all_to_all)


def expert_axis(group: Group) -> ExpertAxis:
    """For layers whose experts are distributed. All ranks of the group."""
    return ExpertAxis(group.rank, group.size, group.all_to_all)


def check_tensor(model: Any, optimizer: Any, mesh: Mesh, placements: Any, example_inputs: Any, precision: str) -> None:
    """Raise SettingsError for settings that cannot be combined with divided layers."""
    asked = f"tensor={mesh.axes['tensor']}"
    if not placements or (is_torch(model) and not len(example_inputs)):
        raise SettingsError(
            f"{asked} needs placements of the layers, and example inputs to check them: distribute(..., "
            'placements={"blocks.*.expansion": hpctrain.column(), "blocks.*.projection": hpctrain.row()}, '
            "example_inputs=(inputs[:2],))"
        )
    if mesh.axes["tensor"] > 1 and (obstacle := why_not_sharded(model, optimizer)):
        raise SettingsError(
            f"{asked}: each rank updates its parts of matrices, and {obstacle}: use one that does, such as AdamW"
        )
    if mesh.axes["pipeline"] > 1 and precision != "full":
        raise SettingsError(
            f"{asked}, pipeline={mesh.axes['pipeline']} and precision={precision} can only be combined in job "
            "files: use precision=full, or one of the two axes"
        )


def share_layers(
    model: Any,
    placements: Mapping[str, LayerPlacement],
    example_inputs: Any,
    axis: Group,
    group: Group,
) -> Any:
    """Prepare to divide the layers of a model among the ranks of `axis`; `place` of the result does it.

    All ranks of the group. Returns a `trainable.SharedLayers`. Raises ModelError, on all ranks, if the ranks
    together would not compute what the whole model does; it is then whole, with the weights of rank 0. Weights that
    `deferred_init` has left without memory get theirs in `place`.
    """
    ranks = RankGroup(group.rank, group.size, group.comm.gather_objects)
    layers: Any
    if is_torch(model):
        from hpctrain.nn.torch_operator import torch_axis
        from hpctrain.parallel.tensor.torch_placed import PlacedLayers, PlacementFindings
        from hpctrain.parallel.tensor.torch_placement_check import check
        from hpctrain.tracing.torch_deferred_init import standing_in, without_memory

        def check_on_first() -> PlacementFindings | None:
            try:
                return None if group.rank else check(model, placements, example_inputs, axis.size)
            finally:
                group.comm.idle_barrier()

        deferred = without_memory(model)
        with standing_in(model):
            layers = ranks.each(lambda: PlacedLayers(model, placements, torch_axis(tensor_axis(axis)), axis))
            broadcast_all(model, group, but=deferred)
            layers.expect(ranks.collect(check_on_first)[0])
    else:
        from hpctrain.parallel.tensor.nn_placed import PlacedLayers as NnPlacedLayers

        layers = ranks.each(lambda: NnPlacedLayers(model, placements, tensor_axis(axis), axis))
        for _, parameter in model.named_parameters():
            group.broadcast(parameter.value)
    return layers


def check_placements(
    model: Any, placements: Mapping[str, LayerPlacement | str] | None, example_inputs: Any = (), *, tensor: int
) -> dict[str, tuple[int, ...]]:
    """Check in one process whether `distribute` could divide the layers of a model in this way.

    Args:
        model: a torch module, or a Sequential of `hpctrain.nn`; it stays as it is. Weights that `deferred_init` has
            left without memory need none.
        placements, example_inputs: as for `distribute`.
        tensor: the number of ranks. Neither these ranks nor MPI are needed.

    Returns the shape of each divided parameter on the first rank, by name.
    Raises ModelError, like `distribute`, with the name of a layer, its input, the expected input, and a placement that
    fits.
    """
    placed = own_placements(model) if placements is None else as_placements(placements)
    if tensor < 2 or not placed or (is_torch(model) and not len(example_inputs)):
        raise SettingsError(
            f"tensor={tensor}: set tensor to the number of ranks for each layer, at least 2, and pass "
            "placements and example_inputs"
        )
    if is_torch(model):
        from hpctrain.parallel.tensor.torch_placed import PlacedLayers
        from hpctrain.parallel.tensor.torch_placement_check import check
        from hpctrain.tracing.torch_deferred_init import standing_in

        with standing_in(model):
            parts = PlacedLayers(model, placed, TensorAxis(0, tensor)).parts
            check(model, placed, example_inputs, tensor)
    else:
        from hpctrain.parallel.tensor.nn_placed import PlacedLayers as NnPlacedLayers

        parts, *_ = [NnPlacedLayers(model, placed, TensorAxis(rank, tensor)).parts for rank in range(tensor)]
    return {name: held_shape(its) for name, its in parts.items()}


def for_stages(model: Any, placements: Mapping[str, LayerPlacement]) -> dict[str, LayerPlacement]:
    """These without layers that share weights with others, perhaps in another stage: each rank there has them whole.

    For placements that the model defines itself, which may be used without stages too.
    """
    layers = dict(model.named_modules())
    own = {name: [id(its) for its in layer._parameters.values() if its is not None] for name, layer in layers.items()}
    uses = Counter(chain.from_iterable(own.values()))
    return {name: its for name, its in by_layer(placements, layers).items() if all(uses[one] == 1 for one in own[name])}


def share_module(module: Any, axis: TensorAxis, inputs: Any, ranks: RankGroup, *, in_stages: bool) -> Blocks:
    """This rank's part of a torch module in a job, whose method `tensor_placements()` defines how it is divided.

    See `PlacedBlocks`. All of `ranks`; raises ModelError, on all of them.
    """
    from hpctrain.parallel.tensor.torch_placed_blocks import PlacedBlocks

    return PlacedBlocks(module, axis, inputs, ranks, in_stages=in_stages)


def broadcast_all(model: Any, group: Group, but: Container[int] = ()) -> None:
    """Copy the values of a torch module from rank 0 to all ranks: only rank 0 may have read them from a file.

    `but`: the `id` of tensors that are left out.
    """
    for tensor in (*model.parameters(), *model.buffers()):
        if id(tensor) not in but:
            group.broadcast(tensor.detach())


def check_domain(model: Any, mesh: Mesh, example_inputs: Any) -> None:
    """Raise SettingsError for settings that cannot be combined with divided images."""
    asked = f"domain={mesh.axes['domain']}"
    if not is_torch(model):
        raise SettingsError(f"{asked} only supports torch modules in your own loop: use a job file")
    for axis in ("pipeline", "tensor"):
        if mesh.axes[axis] > 1:
            raise SettingsError(
                f"{asked} and {axis}={mesh.axes[axis]} cannot be combined in your own loop: use one of them"
            )
    from hpctrain.tracing.torch_pytree import tensors_in

    first = next(tensors_in(example_inputs), None)
    if first is None or first.dim() < 2 or len(first) < 2:
        raise SettingsError(
            f"{asked} needs example inputs for a check, at least two images: distribute(..., {asked}, "
            "example_inputs=(images[:2],))"
        )


def share_images(model: Any, example_inputs: Any, axis: Group, group: Group) -> Any:
    """Divide the images of a module among the ranks of `axis`. All ranks of the group.

    Returns a `trainable.SharedLayers`. Raises ModelError, on all ranks, if they would not compute the same as one
    process; the model then has the weights of rank 0.
    """
    from hpctrain.parallel.domain.torch_split_check import check, find_cut
    from hpctrain.parallel.domain.torch_split_samples import SplitSamples

    ranks = RankGroup(group.rank, group.size, group.comm.gather_objects)
    cut = ranks.each(lambda: find_cut(model, example_inputs))
    broadcast_all(model, group)
    shared = SplitSamples(model, cut, domain_axis(axis), axis)
    ranks.each(lambda: check(shared, example_inputs, axis))
    return shared
