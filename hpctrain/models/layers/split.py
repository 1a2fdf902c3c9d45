"""Splits a model of layer records among the ranks of the domain, tensor and experts axes, by the rules of its layers.

On the domain axis each rank has some rows (`layout.slabs`) of the images and of all activations computed from them,
until `flatten` exchanges rows for whole samples. For tokens the rows are positions, and each rank keeps its own to the
end. With sequence parallelism, the ranks of the tensor axis keep only their positions between the layers that they
split by features (see `nn.tensor_axis`).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from operator import mul

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part
from hpctrain.layout.slabs import WHOLE, DomainPart, slabs
from hpctrain.models.layers.conv import ConvSpec
from hpctrain.models.layers.embedding import EmbeddingSpec
from hpctrain.models.layers.reshape import FlattenSpec
from hpctrain.models.layers.spec import LayerSpec, PositionSplit, RowSplit, Shape, split_features, split_rows
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.features import Features, require_gathered
from hpctrain.nn.tensor_axis import TensorAxis


@dataclass(frozen=True)
class SplitModel:
    """One rank's part of a model, at first all of it. Its methods raise ModelError if ranks cannot split it.

    Attributes:
        layers: this rank's.
        input_shape: of a whole sample.
        domain: its part of each sample.
        classes: those whose logits it returns; None: all.
    """

    layers: Sequence[LayerSpec]
    input_shape: Shape
    domain: DomainPart = WHOLE
    classes: Features = None

    def split_samples(self, axis: DomainAxis) -> SplitModel:
        """By the rows of images, or the positions of tokens."""
        first = self.layers[0]
        if axis.size == 1:
            return self
        if isinstance(first, EmbeddingSpec):
            layers, part = _split_tokens(self.layers, self.input_shape[0], first.width, axis)
        else:
            layers, part = _split_images(self.layers, self.input_shape, axis)
        return replace(self, layers=layers, domain=part)

    def split_layers(self, axis: TensorAxis) -> SplitModel:
        """By their features; also the positions between them and the inputs, if `axis` says so."""
        layers, part, given = _split_sequence(self.layers, axis) if axis.positions else self.layers, self.domain, None
        if axis.size > 1 and axis.features:
            if axis.features < axis.size:
                raise ModelError(
                    f"data.partition=feature with parallel.tensor={axis.size}: a sample has only {axis.features} "
                    f"numbers, so some ranks would have none: use parallel.tensor={axis.features} or less"
                )
            given = Part.of(axis.features, axis.size, axis.rank)
            part = replace(part, features=given.ranges[0])
        # The logits of tokens stay split like their vectors: together they may be larger than the rest of the model.
        gathers = not isinstance(self.layers[0], EmbeddingSpec)
        layers, classes = split_features(layers, axis, self.input_shape, given, gathers=gathers)
        if gathers:
            require_gathered(layers[-1].kind, classes)
        return replace(self, layers=layers, domain=part, classes=classes)

    def split_experts(self, axis: ExpertAxis) -> SplitModel:
        """Each rank gets some whole experts."""
        return replace(self, layers=[layer.split_experts(axis) for layer in self.layers]) if axis.size > 1 else self


def _split_images(layers: Sequence[LayerSpec], shape: Shape, axis: DomainAxis) -> tuple[list[LayerSpec], DomainPart]:
    if not any(isinstance(layer, ConvSpec) for layer in layers):
        raise ModelError(
            f"parallel.domain={axis.size}: this model has no images or sequences that could be divided among ranks: "
            'use model.kind="cnn", "unet" or "transformer", or parallel.data'
        )
    strides = [stride for layer in layers for stride in layer.row_strides()]
    height, grain = shape[-2], int(max([1, *accumulate(strides, mul)]))  # the most rows that become one row
    if height < axis.size * grain:
        fewest = f", of which the model makes {height // grain}, one of {grain}" if grain > 1 else ""
        raise ModelError(
            f"parallel.domain={axis.size}: an image has {height} rows{fewest}, but each rank needs at least one: use "
            f"parallel.domain={max(height // grain, 1)} or less, or larger images"
        )
    split = RowSplit(axis.rank, tuple(slabs(height, axis.size, grain)))
    # The loss of a model that returns fields takes rows, so a last `flatten` exchanges nothing.
    end = len(layers) - isinstance(layers[-1], FlattenSpec)
    own, output = split_rows(layers[:end], split)
    return [*own, *layers[end:]], DomainPart(axis.rank, axis.size, split.own, height, gives_rows=output is not None)


def _split_tokens(
    layers: Sequence[LayerSpec], length: int, width: int, axis: DomainAxis
) -> tuple[list[LayerSpec], DomainPart]:
    if length < axis.size:
        raise ModelError(
            f"parallel.domain={axis.size}: a sequence has {length} positions, but each rank needs at least one: use "
            f"parallel.domain={length} or less, or a larger data.context"
        )
    split = PositionSplit(axis.rank, tuple(slabs(length, axis.size, 1)), width)
    part = DomainPart(axis.rank, axis.size, split.own, length, width_axes=0, gives_rows=True)
    return [layer.split_domain_positions(split) for layer in layers], part


def _split_sequence(layers: Sequence[LayerSpec], axis: TensorAxis) -> list[LayerSpec]:
    first, size = layers[0], axis.size
    asked = f"parallel.sequence_parallel with parallel.tensor={size}"
    if not isinstance(first, EmbeddingSpec):
        raise ModelError(f'{asked} only works with model.kind="transformer": omit parallel.sequence_parallel')
    if axis.positions % size:
        raise ModelError(
            f"{asked}: the {axis.positions} positions are not a multiple of {size}: use "
            f"data.context={axis.positions // size * size or size}, or omit parallel.sequence_parallel"
        )
    if first.num_tokens < size:
        raise ModelError(f"{asked}: there are only {first.num_tokens} tokens: omit parallel.sequence_parallel")
    split = PositionSplit(axis.rank, tuple(slabs(axis.positions, size, 1)), first.width)
    return [layer.split_sequence(split) for layer in layers]
