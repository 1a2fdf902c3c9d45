"""Divides the layers of a model among the ranks of the tensor axis, based on their specs, before anything is
allocated.

Between two layers an activation is whole, or split: each rank has a part of the features. For every layer a rule gives
the input it takes and the output it returns. A linear layer is divided by its outputs if its input is whole, and by its
inputs if its input is split, which makes its outputs whole again:

    expansion        whole -> split    each rank has some rows of the weight
    gelu             split -> split
    projection       split -> whole    some columns; outputs are summed over ranks, then the bias is added

So two consecutive layers need only one sum, not two (see `nn.tensor_axis`). The features of images are their channels:

    conv             whole -> split    kernels of some output channels
    image_norm       split -> split    two numbers of each image are summed over ranks
    conv             split -> whole    some input channels
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import gcd

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts
from hpctrain.nn.experts import ExpertAxis, shapes_of_perceptrons
from hpctrain.nn.layer_spec import LayerSpec

Activation = Part | None
"""This rank's part of the features of an activation; None: all of them."""
_PASS_ON = {"relu", "gelu", "max_pool", "upsample", "flatten", "domain_flatten"}
"""Layers whose output features depend only on the same input feature, so they accept split and whole inputs."""


def split_layers(
    specs: Sequence[LayerSpec], size: int, rank: int, *, gathers: bool = True, given: Activation = None
) -> list[LayerSpec]:
    """The layers that one of `size` ranks creates, for a model with input `given`; its outputs are whole if it
    `gathers`.

    Raises ModelError if a layer cannot be divided this way.
    """
    shared, found = _split_layers(specs, size, rank, given)
    # for the loss, each rank needs all outputs
    if gathers and found is not None and shared[-1].layer == "split_linear":
        shared[-1] = LayerSpec("split_linear", (*shared[-1].arguments[:2], True))
    if gathers:
        check(shared, given)
    return shared


def check(specs: Sequence[LayerSpec], given: Activation = None) -> None:
    """Raise ModelError if consecutive layers of a rank do not fit together, or if the outputs of the last one are
    split.
    """
    for spec in specs:
        given = gives(spec, given)
    if given is not None:
        raise ModelError(f"{specs[-1].layer} returns {_words(given)}, but the next layer needs all: gather them")


def classes_of(last: LayerSpec) -> Part | None:
    """The classes whose logits a rank computes, given by the last layer of its model; None: all."""
    match last.layer, last.arguments:
        case ("split_linear", (_, Part() as outputs, False)) | ("split_tied_linear", (_, Part() as outputs)):
            return None if outputs.is_whole else outputs
    return None


def parts_of(layers: Mapping[str, LayerSpec], axis: ExpertAxis) -> Iterator[tuple[str, Parts]]:
    """The part of each divided parameter on this rank, by the name of the parameter.

    `axis`: the ranks that divide the experts. Raises ModelError if there are too few experts.
    """
    for name, spec in layers.items():
        if spec.layer in ("residual", "beside", "side_by_side"):
            yield from ((f"{name}.{inner}", parts) for inner, parts in parts_of(spec.arguments[0], axis))
        elif spec.layer == "split_embedding":
            tokens, width = spec.arguments
            yield f"{name}.weight", (tokens, Part.whole(width))
        elif spec.layer == "sequence_positions":
            positions, width = spec.arguments
            yield f"{name}.weight", (positions, Part.whole(width))
        elif spec.layer == "split_conv":
            inputs, outputs, kernel_size = spec.arguments
            yield f"{name}.weight", (outputs, inputs, *2 * [Part.whole(kernel_size)])
            if not outputs.is_whole:
                yield f"{name}.bias", (outputs,)
        elif spec.layer == "split_norm":
            channels, _ = spec.arguments
            yield from ((f"{name}.{own}", (channels,)) for own in ("weight", "bias"))
        elif spec.layer == "split_linear":
            inputs, outputs, gathers = spec.arguments
            yield f"{name}.weight", (outputs, inputs)
            if not outputs.is_whole and not gathers:
                yield f"{name}.bias", (outputs,)
        elif spec.layer == "experts" and axis.size > 1:
            width, number, _ = spec.arguments
            if number < axis.size:
                raise ModelError(
                    f"parallel.experts={axis.size}: the model has {number} experts, but each rank needs at least one: "
                    f"use parallel.experts={number} or less, or model.experts={axis.size} or more"
                )
            for own, (_, *dims) in shapes_of_perceptrons(width, number).items():
                yield f"{name}.{own}", (Part.of(number, axis.size, axis.rank), *map(Part.whole, dims))


def _split_layers(
    specs: Sequence[LayerSpec], size: int, rank: int, given: Activation = None
) -> tuple[list[LayerSpec], Activation]:
    """The layers, and the output of the last one."""
    shared: dict[LayerSpec, LayerSpec] = {}
    for position, spec in enumerate(specs):
        if spec.layer == "tied_linear":
            shared[spec] = _tied_to(shared[spec.arguments[0]], spec)
        elif spec.layer in ("conv", "domain_conv") and given is None and not _takes_parts(specs[position + 1 :]):
            shared[spec] = spec
        else:
            shared[spec] = _part_of(spec, given, size, rank)
        given = gives(shared[spec], given)
    return [*shared.values()], given


def _tied_to(embedding: LayerSpec, spec: LayerSpec) -> LayerSpec:
    """A layer with the weights of an embedding, given this rank's part of the embedding."""
    if embedding.layer != "split_embedding":
        return spec
    return LayerSpec("split_tied_linear", (embedding, embedding.arguments[0]))


def _takes_parts(behind: Sequence[LayerSpec]) -> bool:
    """Whether these layers compute whole activations from split images."""
    others = (spec.layer for spec in behind if spec.layer not in {*_PASS_ON, "image_norm", "domain_norm"})
    return next(others, None) in ("conv", "domain_conv", "linear")


def _part_of(spec: LayerSpec, given: Activation, size: int, rank: int) -> LayerSpec:
    """A rank's part of a layer with this input; the same spec if the rank has the whole layer."""
    match spec.layer, spec.arguments:
        case "linear", (int(inputs), int(outputs)) if given is not None:
            return LayerSpec("split_linear", (_flat(given, inputs), Part.whole(outputs), False))
        case "linear", (int(inputs), int(outputs)) if 1 < size <= outputs:
            return LayerSpec("split_linear", (Part.whole(inputs), Part.of(outputs, size, rank), False))
        case (("conv" | "domain_conv"), (_, int(outputs), kernel_size)) if given is not None:
            return LayerSpec("split_conv", (given, Part.whole(outputs), kernel_size))
        case (("conv" | "domain_conv"), (int(inputs), int(outputs), kernel_size)) if 1 < size <= outputs:
            return LayerSpec("split_conv", (Part.whole(inputs), Part.of(outputs, size, rank), kernel_size))
        case (("image_norm" | "domain_norm"), (_, height)) if given is not None:
            return LayerSpec("split_norm", (given, height))
        case "embedding", (int(tokens), int(width)) if 1 < size <= tokens:
            return LayerSpec("split_embedding", (Part.of(tokens, size, rank), width))
        case "query_key_value", (int(width), int(heads), int(kv_heads)) if size > 1:
            _, shared = _heads_of(heads, kv_heads, size, rank)
            whole = Part.whole(width)
            if heads == kv_heads:
                return LayerSpec("split_linear", (whole, Part.of(3 * width, size, rank, 3), False))
            of_shared = Part.of(2 * width // heads * kv_heads, size, rank, 2, shared.holders)
            query = LayerSpec("split_linear", (whole, Part.of(width, size, rank), False))
            key_value = LayerSpec("split_linear", (whole, of_shared, False))
            return LayerSpec("side_by_side", ({"query": query, "key_value": key_value},))
        case "causal_attention", (int(heads), int(kv_heads), *positions):
            own = _heads_of(heads, kv_heads, size, rank)
            if positions:
                _check_heads(own[0].size, len(positions[0]), size)
            return spec if given is None else LayerSpec("split_attention", (*own, *positions))
        case "dropout", (p, name) if given is not None:
            return LayerSpec("split_dropout", (p, name, given))
        case (("residual" | "beside"), (branch,)):
            layers, _ = _split_layers([*branch.values()], size, rank)
            return LayerSpec(spec.layer, (dict(zip(branch, layers, strict=True)),))
    return spec


def _heads_of(heads: int, kv_heads: int, size: int, rank: int) -> tuple[Part, Part]:
    """The heads of a rank, and the heads of keys and values that they use, which several ranks may have."""
    if heads % size:
        raise ModelError(
            f"model.heads={heads} is not a multiple of parallel.tensor={size}: each rank must compute the same "
            f"number of complete heads. Use for example model.heads={heads // size * size or size}"
        )
    if kv_heads % size and size % kv_heads:
        raise ModelError(
            f"model.kv_heads={kv_heads} and parallel.tensor={size}: one of them must divide the other, so that "
            f"the heads of a rank use complete keys and values. Use model.kv_heads={gcd(kv_heads, size)}"
        )
    return Part.of(heads, size, rank), Part.of(kv_heads, size, rank, holders=max(size // kv_heads, 1))


def _check_heads(heads: int, domain: int, tensor: int) -> None:
    """Raise ModelError unless each rank that divides positions has at least one of the heads on `tensor` ranks."""
    if heads < domain:
        on_each = f" on each of parallel.tensor={tensor}" * (tensor > 1)
        raise ModelError(
            f"parallel.domain={domain}: ranks exchange positions for attention heads, but there are only "
            f"{heads}{on_each}: use parallel.domain={heads} or less, or model.heads={domain * tensor} or more"
        )


def gives(spec: LayerSpec, given: Activation) -> Activation:
    """The output of a layer of a rank. Raises ModelError if the layer does not support its input."""
    match spec.layer, spec.arguments:
        case "split_linear", (Part() as inputs, Part() as outputs, gathers):
            _take(spec, _flat(given, inputs.length), None if inputs.is_whole else inputs)
            return None if gathers or outputs.is_whole else outputs
        case "split_conv", (Part() as inputs, Part() as outputs, _):
            _take(spec, given, None if inputs.is_whole else inputs)
            return None if outputs.is_whole else outputs
        case "split_norm", (channels, _):
            _take(spec, given, channels)
            return given
        case "split_tied_linear", (_, Part() as tokens):
            _take(spec, given, None)
            return tokens
        case "split_dropout", (_, _, features):
            _take(spec, given, features)
            return given
        case "side_by_side", (branches,):
            found = [gives(its, given) for its in branches.values()]
            return Part.beside([its for its in found if its is not None]) if all(found) else None
        case "split_attention", (Part() as heads, Part() as kv_heads, *_):
            taken = Part.beside([heads, kv_heads, kv_heads])
            of_head = given.length // taken.length if given else 1
            _take(spec, given, taken.spread(taken.length * of_head))
            return heads.spread(heads.length * of_head)
        case layer, _ if layer in _PASS_ON:
            return given
        case (("residual" | "beside"), (branch,)):
            check([*branch.values()])
    _take(spec, given, None)
    return None


def _flat(given: Activation, length: int) -> Activation:
    """The parts of flattened samples, in which each channel of an image has become the same number of neighbouring
    features.
    """
    return given.spread(length) if given and length % given.length == 0 else given


def _take(spec: LayerSpec, given: Activation, wanted: Activation) -> None:
    if given != wanted:
        raise ModelError(f"{spec.layer} needs {_words(wanted)}, but gets {_words(given)}")


def _words(its: Activation) -> str:
    if its is None:
        return "whole activations"
    return f"features {', '.join(f'{run.start}-{run.stop - 1}' for run in its.ranges)} of {its.length}"
