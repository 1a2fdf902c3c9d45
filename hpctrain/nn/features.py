"""Which features of an activation a rank of the tensor axis has, and the checks that a layer gets those that it needs.

Between two layers an activation is whole, or split: each rank has a part of the features. A linear layer is split by
its outputs if its input is whole, and by its inputs if its input is split, which makes its outputs whole again:

    expansion        whole -> split    each rank has some rows of the weight
    gelu             split -> split
    projection       split -> whole    some columns; outputs are summed over ranks, then the bias is added

So two consecutive layers need only one sum, not two (see `nn.tensor_axis`). The features of images are their channels:

    conv             whole -> split    kernels of some output channels
    image_norm       split -> split    two numbers of each image are summed over ranks
    conv             split -> whole    some input channels

The rule of each kind of built-in layer is the method `split_tensor` of its record, in `hpctrain.models.layers`.
"""

from __future__ import annotations

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts

Features = Part | None
"""This rank's part of the features of an activation; None: all of them."""


def require_features(layer: str, given: Features, wanted: Features) -> None:
    """Raise ModelError unless this layer gets the features that it needs."""
    if given != wanted:
        raise ModelError(f"{layer} needs {_describe(wanted)}, but gets {_describe(given)}")


def require_gathered(layer: str, output: Features) -> None:
    """Raise ModelError if the output of this layer, the last of a model or branch, is split."""
    if output is not None:
        raise ModelError(f"{layer} returns {_describe(output)}, but the next layer needs all: gather them")


def after_attention(layer: str, given: Part, heads: Part, kv_heads: Part) -> Part:
    """The output of attention for some heads. Raises ModelError unless it gets their queries, keys and values."""
    taken = Part.beside([heads, kv_heads, kv_heads])
    of_head = given.length // taken.length
    require_features(layer, given, taken.spread(taken.length * of_head))
    return heads.spread(heads.length * of_head)


def parameter_parts(inputs: Part, outputs: Part, gathers: bool) -> dict[str, Parts]:
    """The parts of a fully connected layer's parameters on this rank, for those that are divided."""
    parts: dict[str, Parts] = {"weight": (outputs, inputs)}
    if not outputs.is_whole and not gathers:
        parts["bias"] = (outputs,)
    return parts


def _describe(features: Features) -> str:
    if features is None:
        return "whole activations"
    return f"features {', '.join(f'{run.start}-{run.stop - 1}' for run in features.ranges)} of {features.length}"
