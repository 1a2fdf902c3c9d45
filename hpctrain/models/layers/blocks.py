"""A model of layer records as `Blocks`, of which a rank builds its own stage."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from math import prod
from types import SimpleNamespace
from typing import Any

import numpy as np

from hpctrain.arrays.freed_memory import returning_freed_memory
from hpctrain.arrays.parts import read_part
from hpctrain.assembly.axes import ModelAxes
from hpctrain.assembly.divisible import Stage
from hpctrain.errors import ModelError
from hpctrain.layout.parts import Parts, whole_shape
from hpctrain.layout.slabs import DomainPart
from hpctrain.models.layers.branches import parts_by_name
from hpctrain.models.layers.builder import Builder, Draw, NnBuilder
from hpctrain.models.layers.spec import LayerSpec, Shape, multiplications_of
from hpctrain.models.layers.split import SplitModel
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.loss import SplitClasses
from hpctrain.nn.module import Parameter
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.without_communication import Axes, Note, without_communication

NewBuilder = Callable[[Sequence[LayerSpec], Axes], Builder[Any]]
"""The class of a builder with its first arguments, such as `partial(TorchBuilder, "float32", seed)`."""

_SHAPES_ONLY = SimpleNamespace(zeros=lambda shape, dtype: SimpleNamespace(shape=shape))  # in place of NumPy


class LayerBlocks:
    """Implements `Blocks`; each record is a block. No layer is created before `build`.

    Args:
        layers: of the whole model.
        input_shape: of one sample.
        builder: for the engine.
        draw: the initial weights of the whole model.
        sequence_parallel: the ranks that split layers also split the positions between them.
        splits_inputs: they also split the features of the inputs.
        sharded: `build` leaves large weights of torch to the buckets, which draw and shard one after the other.
    """

    def __init__(
        self,
        layers: Sequence[LayerSpec],
        input_shape: Shape,
        builder: NewBuilder,
        draw: Draw,
        *,
        sequence_parallel: bool = False,
        splits_inputs: bool = False,
        sharded: bool = False,
    ) -> None:
        self._own, self._builder, self._draw = SplitModel(layers, input_shape), builder, draw
        self._whole = NnBuilder(_SHAPES_ONLY, "float32", 0, layers, (DomainAxis(), TensorAxis(), ExpertAxis()))
        self._sequence_parallel, self._splits_inputs, self._sharded = sequence_parallel, splits_inputs, sharded
        self._axes: Axes = DomainAxis(), TensorAxis(), ExpertAxis()
        flops = 6 * multiplications_of(layers, input_shape)  # with their additions; a backward pass has twice as many
        self.flops_per_sample = flops if flops > 0 else None
        self.notes: Sequence[str] = ()
        self.names = [str(index) for index in range(len(layers))]

    def split_samples(self, axes: ModelAxes) -> None:
        """By the rules of the layers."""
        self._own = self._own.split_samples(axes.domain)

    def split_layers(self, axes: ModelAxes) -> None:
        """By the rules of the layers."""
        axes = axes.uncompared()
        tensor, shape = axes.tensor, self._own.input_shape
        if self._sequence_parallel:
            tensor = replace(tensor, positions=shape[0])
        if self._splits_inputs:
            tensor = replace(tensor, features=prod(shape))
        self._own, self._axes = self._own.split_layers(tensor), (axes.domain, tensor, axes.experts)

    def split_experts(self, axes: ModelAxes) -> None:
        """By the rules of the layers."""
        self._own = self._own.split_experts(axes.experts)

    def check_split(self, axes: ModelAxes) -> None:
        """The rules have checked each layer."""
        if axes.tensor.size > 1 and not self.parts:
            raise ModelError(f"parallel.tensor={axes.tensor.size}: no layer of the model has that many outputs")

    @property
    def domain(self) -> DomainPart:
        """Ranks read only their part of each sample."""
        return self._own.domain

    @property
    def parts(self) -> Mapping[str, Parts]:
        """Of split layers, and of experts."""
        return parts_by_name(dict(zip(self.names, self._own.layers, strict=True)))

    @property
    def num_weights(self) -> Sequence[int]:
        """From shapes: allocates nothing."""
        return [sum(counts.values()) for counts in count_weights(self._own.layers, self._axes)]

    @property
    def num_frozen(self) -> Sequence[int]:
        """All weights are trained."""
        return [0] * len(self.names)

    def check_blocks(self, *, same_bits: bool) -> None:
        """Does nothing: the model is defined by its blocks."""

    def build(self, chunks: Mapping[int, range] | None = None) -> Stage:
        """Allocates only these blocks, and a block whose weights they use."""
        with returning_freed_memory() if self._sharded else nullcontext():
            return self._build(self._axes, chunks, defers=self._sharded)

    def free_others(self, stage: Stage) -> None:
        """Does nothing: they were never created."""

    def build_copy(self, chunks: Mapping[int, range] | None, note: Note) -> Stage:
        """Creates new blocks each time."""
        return self._build(without_communication(*self._axes, note), chunks)

    def _build(self, axes: Axes, chunks: Mapping[int, range] | None, *, defers: bool = False) -> Stage:
        builder = self._builder(self._own.layers, axes)
        builder.defers = defers
        stage = builder.stage(chunks or {0: range(len(self.names))}, self._draw_parts)
        (_, tensor, _), own = axes, self._own.classes
        classes = SplitClasses(tensor, own.ranges[0], own.length) if own else None
        return replace(stage, domain=self.domain, classes=classes)

    def _draw_parts(self, shapes: Mapping[str, Shape]) -> Iterator[tuple[str, np.ndarray]]:
        """This rank's parts of the initial weights. One whole parameter is in memory at a time."""
        parts = self.parts
        whole = {name: whole_shape(parts[name]) if name in parts else shape for name, shape in shapes.items()}
        for name, shape in whole.items():
            self._check_parameter(name, shape)
        for name, array in self._draw(whole):
            yield name, read_part(array.__getitem__, parts[name]) if name in parts else array

    def _check_parameter(self, name: str, shape: Shape) -> None:
        """A split parameter without its `parts` would be initialised, clipped and saved as if it were whole."""
        block, _, inner = name.partition(".")
        parameter = dict(self._whole.block(int(block)).named_parameters()).get(inner)
        if parameter is None or parameter.value.shape != shape:
            raise ModelError(
                f'{self._own.layers[int(block)].kind} has "{name}" with the whole shape {shape}, but the unsplit layer '
                f"for NumPy has {parameter.value.shape if parameter else 'no such parameter'}: both engines need the "
                "same parameters, and `parts` of the record must list each one that is split"
            )


def count_weights(layers: Sequence[LayerSpec], axes: Axes) -> Iterator[dict[Parameter, int]]:
    """For each layer, the sizes of its parameters, the same for both engines. Tied layers have the same keys."""
    builder = NnBuilder(_SHAPES_ONLY, "float32", 0, layers, axes)
    for index in range(len(layers)):
        yield {parameter: prod(parameter.value.shape) for _, parameter in builder.block(index).named_parameters()}
