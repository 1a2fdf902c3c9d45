"""`check_placements`: tries placements in one process, without the ranks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from hpctrain.errors import SettingsError
from hpctrain.layout.parts import held_shape
from hpctrain.model_parallel.placements import LayerPlacement, as_placements
from hpctrain.model_parallel.tensor.own_placements import own_placements
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.parallel.memory import is_torch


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
        from hpctrain.model_parallel.tensor.torch_placed import PlacedLayers
        from hpctrain.model_parallel.tensor.torch_placement_check import check
        from hpctrain.torch_support.tracing.torch_deferred_init import standing_in

        with standing_in(model):
            parts = PlacedLayers(model, placed, TensorAxis(0, tensor)).parts
            check(model, placed, example_inputs, tensor, in_loop=True)
    else:
        from hpctrain.model_parallel.tensor.nn_placed import PlacedLayers as NnPlacedLayers

        parts, *_ = [NnPlacedLayers(model, placed, TensorAxis(rank, tensor)).parts for rank in range(tensor)]
    return {name: held_shape(its) for name, its in parts.items()}
