"""A model of layer records as `Blocks`, of which a rank builds its own stage."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from math import prod
from types import SimpleNamespace
from typing import Any

import numpy as np

from hpctrain.arrays.parts import read_part
from hpctrain.errors import ModelError
from hpctrain.layers.branches import parts_by_name
from hpctrain.layers.builder import Builder, Draw, NnBuilder
from hpctrain.layers.spec import LayerSpec, Shape
from hpctrain.layers.split import split_model
from hpctrain.layout.parts import whole_shape
from hpctrain.nn.blocks import Stage
from hpctrain.nn.loss import SplitClasses
from hpctrain.nn.module import Parameter
from hpctrain.nn.without_communication import Axes, Note, without_communication

NewBuilder = Callable[[Sequence[LayerSpec], Axes], Builder[Any]]
"""The class of a builder with its first arguments, such as `partial(TorchBuilder, "float32", seed)`."""

_SHAPES_ONLY = SimpleNamespace(zeros=lambda shape, dtype: SimpleNamespace(shape=shape))  # in place of NumPy


class LayerBlocks:
    """Implements `Blocks`; each record is a block. No layer is created before `build`.

    Args:
        layers: of the whole model.
        input_shape: of one sample.
        axes: the ranks that split the model.
        builder: for the engine.
        draw: the initial weights of the whole model.

    Raises ModelError if the ranks cannot divide the model.
    """

    def __init__(
        self, layers: Sequence[LayerSpec], input_shape: Shape, axes: Axes, builder: NewBuilder, draw: Draw
    ) -> None:
        self._axes, self._builder, self._draw = axes, builder, draw
        self._own = split_model(layers, input_shape, axes)
        self.notes: Sequence[str] = ()
        self.names = [str(index) for index in range(len(layers))]
        self.domain = self._own.domain
        self.parts = parts_by_name(dict(zip(self.names, self._own.layers, strict=True)))
        _, tensor, _ = axes
        if tensor.size > 1 and not self.parts:
            raise ModelError(f"parallel.tensor={tensor.size}: no layer of the model has that many outputs")

    @property
    def num_weights(self) -> Sequence[int]:
        """From shapes: allocates nothing."""
        return [sum(counts.values()) for counts in count_weights(self._own.layers, self._axes)]

    def check(self, inputs: np.ndarray, *, same_bits: bool) -> None:
        """Does nothing: the model is defined by its blocks."""

    def build(self, chunks: Mapping[int, range] | None = None) -> Stage:
        """Allocates only these blocks, and a block whose weights they use."""
        return self._build(self._axes, chunks)

    def build_copy(self, chunks: Mapping[int, range] | None, note: Note) -> Stage:
        """Creates new blocks each time."""
        return self._build(without_communication(*self._axes, note), chunks)

    def _build(self, axes: Axes, chunks: Mapping[int, range] | None) -> Stage:
        stage = self._builder(self._own.layers, axes).stage(chunks or {0: range(len(self.names))}, self._draw_parts)
        (_, tensor, _), own = axes, self._own.classes
        classes = SplitClasses(tensor, own.ranges[0], own.length) if own else None
        return replace(stage, domain=self.domain, classes=classes)

    def _draw_parts(self, shapes: Mapping[str, Shape]) -> Iterator[tuple[str, np.ndarray]]:
        """This rank's parts of the initial weights. One whole parameter is in memory at a time."""
        whole = {name: whole_shape(self.parts[name]) if name in self.parts else shape for name, shape in shapes.items()}
        for name, array in self._draw(whole):
            yield name, read_part(array.__getitem__, self.parts[name]) if name in self.parts else array


def count_weights(layers: Sequence[LayerSpec], axes: Axes) -> Iterator[dict[Parameter, int]]:
    """For each layer, the sizes of its parameters, the same for both engines. Tied layers have the same keys."""
    builder = NnBuilder(_SHAPES_ONLY, "float32", 0, layers, axes)
    for index in range(len(layers)):
        yield {parameter: prod(parameter.value.shape) for _, parameter in builder.block(index).named_parameters()}
