"""Divides fields among the ranks of the domain axis, based on its layer specs, before anything is allocated.

Each rank has some rows (`layout.slabs`) of the images and of all activations computed from them, until a layer needs
whole images. From there on each rank has some whole samples:

    conv         rows -> rows         needs some rows of both neighbours
    relu         rows -> rows
    image_norm   rows -> rows         by sums over all ranks
    max_pool     rows -> rows         with fewer rows; `upsample`: with more rows
    flatten      rows -> samples      every rank sends every other one its rows of some samples; at the end of a
                                      model that returns fields: rows -> rows
    linear       samples -> samples

For sequences of tokens the rows are positions, and each rank keeps its own to the end: only attention needs others.
"""

from __future__ import annotations

from collections.abc import Sequence

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part
from hpctrain.layout.slabs import WHOLE, DomainPart, slabs
from hpctrain.nn.layer_spec import LayerSpec

Rows = Sequence[range]
"""The rows of a field on each rank."""


def split_field(
    specs: Sequence[LayerSpec], input_shape: tuple[int, ...], size: int, rank: int
) -> tuple[list[LayerSpec], DomainPart]:
    """The layers that one of `size` ranks creates, and its part of the samples.

    Raises ModelError if such fields, or a layer, cannot be divided this way.
    """
    if size == 1:
        return [*specs], WHOLE
    if specs[0].layer == "embedding":
        return _split_sequence(specs, input_shape[0], size, rank)
    if not any(spec.layer == "conv" for spec in specs):
        raise ModelError(
            f"parallel.domain={size}: this model has no images or sequences that could be divided among ranks: "
            'use model.kind="cnn", "unet" or "transformer", or parallel.data'
        )
    height, grain = input_shape[-2], _grain(specs)
    if height < size * grain:
        fewest = f", of which the model makes {height // grain}, one of {grain}" if grain > 1 else ""
        raise ModelError(
            f"parallel.domain={size}: an image has {height} rows{fewest}, but each rank needs at least one: use "
            f"parallel.domain={max(height // grain, 1)} or less, or larger images"
        )
    rows: Rows = slabs(height, size, grain)
    part = DomainPart(rank, size, rows[rank], height, gives_rows=specs[-1].layer == "flatten")
    own: list[LayerSpec] = []
    whole = False
    for spec in specs:
        if not whole:
            whole = spec.layer == "flatten"
            spec, rows = _of_rank(spec, rows, rank, is_last=spec is specs[-1])
        own.append(spec)
    return own, part


def _grain(specs: Sequence[LayerSpec]) -> int:
    """Number of input rows that are reduced to one row by the model."""
    now = most = 1
    for spec in specs:
        match spec.layer, spec.arguments:
            case "max_pool", (size,):
                now *= size
            case "upsample", (size,):
                now //= size
            case "beside", (branch,):
                most = max(most, now * _grain([*branch.values()]))
        most = max(most, now)
    return most


def _of_rank(spec: LayerSpec, rows: Rows, rank: int, is_last: bool) -> tuple[LayerSpec, Rows]:
    """A rank's part of a layer with these input rows, and its output rows."""
    match spec.layer, spec.arguments:
        case "add_channel", (int(), int(width)):
            return LayerSpec("add_channel", (len(rows[rank]), width)), rows
        case "conv", (int(inputs), int(outputs), int(kernel_size)) if kernel_size > 1:
            if min(map(len, rows)) < kernel_size // 2:
                raise ModelError(
                    f"parallel.domain={len(rows)}: a kernel of {kernel_size} by {kernel_size} needs {kernel_size // 2} "
                    f"rows of the previous rank, which only has {min(map(len, rows))}: use fewer ranks, or a smaller "
                    "model.kernel_size"
                )
            return LayerSpec("domain_conv", (inputs, outputs, kernel_size)), rows
        case "image_norm", arguments:
            return LayerSpec("domain_norm", arguments), rows
        case "max_pool", (int(size),):
            return spec, [range(its.start // size, its.stop // size) for its in rows]
        case "upsample", (int(size),):
            return spec, [range(its.start * size, its.stop * size) for its in rows]
        case "beside", (branch,):
            inner, own = rows, {}
            for name, layer in branch.items():
                own[name], inner = _of_rank(layer, inner, rank, is_last=False)
            return LayerSpec("beside", (own,)), rows
        case "flatten", _ if not is_last:
            return LayerSpec("domain_flatten", (tuple(rows),)), rows
        case (("conv" | "relu" | "flatten"), _):
            return spec, rows
    raise ModelError(f"parallel.domain={len(rows)}: {spec.layer} needs all rows of an image: use parallel.domain=1")


def _split_sequence(
    specs: Sequence[LayerSpec], length: int, size: int, rank: int
) -> tuple[list[LayerSpec], DomainPart]:
    """`split_field` for tokens."""
    if length < size:
        raise ModelError(
            f"parallel.domain={size}: a sequence has {length} positions, but each rank needs at least one: use "
            f"parallel.domain={length} or less, or a larger data.context"
        )
    rows = slabs(length, size, 1)
    width = specs[0].arguments[1]
    own = [_of_positions(spec, rows, rank, width) for spec in specs]
    return own, DomainPart(rank, size, rows[rank], length, width_axes=0, gives_rows=True)


def _of_positions(spec: LayerSpec, rows: Rows, rank: int, width: int) -> LayerSpec:
    """A rank's part of a layer that takes its positions of vectors with `width`."""
    match spec.layer, spec.arguments:
        case "positions", (length, _):
            return LayerSpec("positions", (length, width, rows[rank].start))
        case "dropout", (p, name):
            elements = Part(rows[-1].stop, (rows[rank],)).spread(rows[-1].stop * width)
            return LayerSpec("sequence_dropout", (p, name, elements))
        case "causal_attention", (heads, kv_heads):
            return LayerSpec("causal_attention", (heads, kv_heads, tuple(rows)))
        case "residual", (branch,):
            return LayerSpec(
                "residual", ({name: _of_positions(its, rows, rank, width) for name, its in branch.items()},)
            )
        case (("embedding" | "layer_norm" | "query_key_value" | "linear" | "gelu" | "tied_linear"), _):
            return spec
    raise ModelError(
        f"parallel.domain={len(rows)}: {spec.layer} needs all positions of a sequence: use parallel.domain=1"
    )
