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
    """Check in one process whether `distribute` could split the layers of a model with these placements.

    The check needs neither other ranks nor MPI, and it does not change the model.

    Args:
        model: a torch module, or a Sequential of `hpctrain.nn`. The check allocates no memory for the large weights of
            a module from `deferred_init`.
        placements: a dict with the placement of each layer, as for `distribute`. With None, the model's own placements
            are checked.
        example_inputs: the inputs for a few samples, as for `distribute`. A torch module needs them.
        tensor: the number of ranks that would compute each layer together, at least 2.

    Returns:
        A dict with the shape that each split parameter would have on the first rank, by the parameter's name.

    Raises ModelError if the placements do not fit, as `distribute` would. The message names the layer, the input that
    the layer gets, the input that it expects, and a placement that fits.

    Example:
        placements = {"0": hpctrain.column(), "2": hpctrain.row()}
        shapes = hpctrain.check_placements(model, placements, x, tensor=4)
        assert shapes["0.weight"] == (2, 4)  # 2 of the 8 outputs
    """
    placed = own_placements(model) if placements is None else as_placements(placements)
    if tensor < 2:
        raise SettingsError(f"tensor={tensor}: set tensor to the number of ranks for each layer, at least 2")
    if not placed:
        raise SettingsError("the model has no placements of its own: pass placements")
    if is_torch(model) and not len(example_inputs):
        raise SettingsError("the check of a torch model needs a batch of its inputs: pass example_inputs")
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
