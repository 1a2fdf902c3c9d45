"""The base class of layer records, with which a model is examined, counted and split before anything is allocated."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part, Parts
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder, TorchModule
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.features import Features, require_features
from hpctrain.nn.module import Module
from hpctrain.nn.tensor_axis import TensorAxis

Shape = tuple[int, ...]


class LayerSpec(ABC):
    """A layer, or one rank's part of it. Subclasses are frozen dataclasses.

    The `split_*` methods are the rules. Each returns the record of this rank's part, usually a copy with one more field
    set. Without a rule, a layer stays whole where that is correct, and is otherwise refused by name with a ModelError.
    """

    @property
    def kind(self) -> str:
        """Its name in messages: "layer_norm" for a LayerNormSpec."""
        return re.sub("(?<=[a-z])(?=[A-Z])", "_", type(self).__name__.removesuffix("Spec")).lower()

    @abstractmethod
    def build_nn(self, builder: NnBuilder) -> Module:
        """The layer for NumPy and CuPy. It allocates only with `Parameter.zeros`, so that weights can be counted."""

    @abstractmethod
    def build_torch(self, builder: TorchBuilder) -> TorchModule:
        """The layer for torch, with the same names of parameters. Import torch inside this method."""

    def multiplications(self, shape: Shape) -> float:
        """In the matrix products of the forward pass of one sample, for the whole layer; NaN if not known."""
        return 0

    def size(self, shape: Shape, is_torch: bool) -> tuple[Shape, int]:
        """For one sample of `shape`: the shape of the output, and the least numbers kept for the backward pass.

        A layer that changes the shape must override it.
        """
        return shape, 0

    def parts(self) -> Mapping[str, Parts]:
        """This rank's part of each parameter that `split_tensor`, `split_sequence` or `split_experts` has split."""
        return {}

    def split_tensor(self, split: TensorSplit) -> tuple[LayerSpec, Features]:
        """The rule for `parallel.tensor`; also returns this rank's features of the output. Called for one rank too."""
        require_features(self.kind, split.given, None)
        return self, None

    def split_sequence(self, split: PositionSplit) -> LayerSpec:
        """The rule for `parallel.sequence_parallel`. Gradients of whole weights need `TensorAxis.of_weight`."""
        raise ModelError(f"{self.kind} needs all positions of a sequence: omit parallel.sequence_parallel")

    def split_domain_rows(self, split: RowSplit) -> tuple[LayerSpec, RowSplit | None]:
        """The rule for `parallel.domain` with images; also returns the rows of the output, None for whole samples."""
        raise ModelError(f"parallel.domain={split.size}: {self.kind} needs all rows of an image: use parallel.domain=1")

    def split_domain_positions(self, split: PositionSplit) -> LayerSpec:
        """The rule for `parallel.domain` with sequences."""
        raise ModelError(
            f"parallel.domain={split.size}: {self.kind} needs all positions of a sequence: use parallel.domain=1"
        )

    def split_experts(self, axis: ExpertAxis) -> LayerSpec:
        """The rule for `parallel.experts`, whose ranks have different samples: any layer may stay whole."""
        return self

    def row_strides(self) -> Sequence[Fraction]:
        """Rows of the input for each row of the output, for each step of the layer that changes their number."""
        return ()


class PositionWiseSpec(LayerSpec):
    """A layer that computes each position of a sequence by itself, and so needs no change for some positions.

    It still needs its own `split_sequence`: the gradients of weights that stay whole must be summed there.
    """

    def split_domain_positions(self, split: PositionSplit) -> LayerSpec:
        return self


@dataclass(frozen=True)
class RowSplit:
    """The rows of images on each rank of the domain axis; this process is `rank`."""

    rank: int
    rows: tuple[range, ...]

    @property
    def size(self) -> int:
        """Number of ranks."""
        return len(self.rows)

    @property
    def own(self) -> range:
        """The rows of this rank."""
        return self.rows[self.rank]

    def scaled(self, stride: Fraction) -> RowSplit:
        """The rows after a layer that makes one row of every `stride`."""
        return replace(self, rows=tuple(range(own.start // stride, own.stop // stride) for own in self.rows))


@dataclass(frozen=True)
class PositionSplit(RowSplit):
    """The same for sequences, whose rows are positions: vectors of `width`."""

    width: int

    @property
    def part(self) -> Part:
        """The positions of this rank."""
        return Part(self.rows[-1].stop, (self.own,))


@dataclass(frozen=True)
class TensorSplit:
    """What the rule of a layer for the tensor axis depends on; see `hpctrain.nn.features`.

    Attributes:
        axis: the ranks.
        shape: of the whole input, for one sample.
        given: this rank's features of the input: channels of images, otherwise the last dim.
        layers, position: the model or branch, and the place of the layer in it.
        gathers: the layer is the last of a model whose loss needs all outputs on each rank.
    """

    axis: TensorAxis
    shape: Shape
    given: Features
    layers: Sequence[LayerSpec]
    position: int
    gathers: bool = False

    @property
    def is_image(self) -> bool:
        """Whether the input is (channels, height, width)."""
        return len(self.shape) == 3

    def part_of(self, length: int) -> Features:
        """This rank's block of `length` features; None if there is only one rank, or some rank would have none."""
        return Part.of(length, self.axis.size, self.axis.rank) if 1 < self.axis.size <= length else None

    def becomes_whole(self, output: Features) -> bool:
        """Whether the following layers accept this output, until one of them returns a whole activation."""
        split = self
        while output and split.position + 1 < len(self.layers):
            shape, _ = self.layers[split.position].size(split.shape, False)
            split = replace(split, shape=shape, given=output, position=split.position + 1)
            try:
                _, output = self.layers[split.position].split_tensor(split)
            except ModelError:
                return False
        return output is None


def multiplications_of(layers: Iterable[LayerSpec], shape: Shape) -> float:
    """Those of consecutive layers."""
    total = 0.0
    for layer in layers:
        total += layer.multiplications(shape)
        shape, _ = layer.size(shape, False)
    return total


def split_features(
    layers: Sequence[LayerSpec], axis: TensorAxis, shape: Shape, given: Features = None, *, gathers: bool = False
) -> tuple[list[LayerSpec], Features]:
    """Apply `split_tensor` to consecutive layers: their parts on this rank, and its features of the last output."""
    own = []
    for position, layer in enumerate(layers):
        is_last = position == len(layers) - 1
        part, given = layer.split_tensor(TensorSplit(axis, shape, given, layers, position, gathers and is_last))
        shape, _ = layer.size(shape, False)
        own.append(part)
    return own, given


def split_rows(layers: Sequence[LayerSpec], split: RowSplit | None) -> tuple[list[LayerSpec], RowSplit | None]:
    """Apply `split_domain_rows` to consecutive layers, until one of them returns whole samples."""
    own = []
    for layer in layers:
        part, split = layer.split_domain_rows(split) if split else (layer, None)
        own.append(part)
    return own, split
