"""Divides the positions between the layers of a transformer among the ranks of the tensor axis, by its layer specs.

    embedding, projection     return the sum over ranks for some positions
    dropout, layer_norm       compute some positions
    qkv, expansion, head      gather all positions first

So a rank keeps and computes only 1/N of the activations between layers (see `nn.tensor_axis`). Its part of the features
inside a layer is given by `models.tensor_parallel`.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part
from hpctrain.nn.layer_spec import LayerSpec


def split_positions(specs: Sequence[LayerSpec], input_shape: tuple[int, ...], size: int, rank: int) -> list[LayerSpec]:
    """The layers that one of `size` ranks creates. Raises ModelError if ranks cannot divide positions this way."""
    asked = f"parallel.sequence_parallel with parallel.tensor={size}"
    if specs[0].layer != "embedding":
        raise ModelError(f'{asked} only works with model.kind="transformer": omit parallel.sequence_parallel')
    (positions,), (tokens, width) = input_shape, specs[0].arguments
    if positions % size:
        raise ModelError(
            f"{asked}: the {positions} positions are not a multiple of {size}: use "
            f"data.context={positions // size * size or size}, or omit parallel.sequence_parallel"
        )
    if tokens < size:
        raise ModelError(f"{asked}: there are only {tokens} tokens: omit parallel.sequence_parallel")
    return [_of_rank(spec, Part.of(positions, size, rank), width) for spec in specs]


def _of_rank(spec: LayerSpec, own: Part, width: int) -> LayerSpec:
    """A rank's part of a layer that takes its own positions."""
    match spec.layer, spec.arguments:
        case "positions", _:
            return LayerSpec("sequence_positions", (own, width))
        case "dropout", (p, name):
            return LayerSpec("sequence_dropout", (p, name, own.spread(own.length * width)))
        case "layer_norm", arguments:
            return LayerSpec("sequence_norm", arguments)
        case "residual", (branch,):
            return LayerSpec("residual", ({name: _of_rank(layer, own, width) for name, layer in branch.items()},))
        case (("embedding" | "query_key_value" | "causal_attention" | "linear" | "gelu" | "tied_linear"), _):
            return spec  # `TensorAxis` gathers and sums positions for the other layers
    raise ModelError(f"{spec.layer} needs all positions of a sequence: omit parallel.sequence_parallel")
