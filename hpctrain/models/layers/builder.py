"""Builders: they create the layers of records for one engine, and join them to a model with initial weights."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Generic, Protocol, TypeAlias, TypeVar

import numpy as np

from hpctrain.assembly.divisible import Stage
from hpctrain.nn.module import ArrayModule, Module
from hpctrain.nn.sequential import Sequential
from hpctrain.nn.without_communication import Axes

if TYPE_CHECKING:
    import torch

TorchModule: TypeAlias = "torch.nn.Module"
Layer = TypeVar("Layer")
Draw = Callable[[Mapping[str, tuple[int, ...]]], Iterator[tuple[str, np.ndarray]]]
"""Returns initial weights, given the shapes of parameters by name."""


class Buildable(Protocol):
    """What a builder needs of a `LayerSpec`."""

    def build_nn(self, builder: NnBuilder) -> Module: ...

    def build_torch(self, builder: TorchBuilder) -> TorchModule: ...


class Builder(ABC, Generic[Layer]):
    """Creates the layers of one model, whose blocks are `specs`.

    Attributes:
        seed: of the run.
        domain, tensor, experts: the ranks of these axes, with which layers communicate.
        defers: large weights of torch get only stand-ins, as after `deferred_init`.
    """

    defers = False

    def __init__(self, seed: int, specs: Sequence[Buildable], axes: Axes) -> None:
        self.seed, self._specs = seed, specs
        self.domain, self.tensor, self.experts = axes
        self._blocks: dict[int, Layer] = {}

    @abstractmethod
    def create(self, spec: Buildable) -> Layer:
        """A new layer, whose weights are not initialised."""

    def create_each(self, specs: Mapping[str, Buildable]) -> OrderedDict[str, Layer]:
        """New layers with the same names."""
        return OrderedDict((name, self.create(spec)) for name, spec in specs.items())

    def block(self, index: int) -> Layer:
        """A block of the model. It is created on first use, and then belongs to the stage."""
        if index not in self._blocks:
            self._blocks[index] = self.create(self._specs[index])
        return self._blocks[index]

    def stage(self, chunks: Mapping[int, range], draw: Draw) -> Stage:
        """The blocks of these chunks, and those whose weights they use, named by their positions."""
        own = {number: {str(index): self.block(index) for index in blocks} for number, blocks in chunks.items()}
        return self._assemble({str(index): self._blocks[index] for index in sorted(self._blocks)}, own, draw)

    @abstractmethod
    def _assemble(self, layers: dict[str, Layer], chunks: Mapping[int, dict[str, Layer]], draw: Draw) -> Stage:
        """Initialise the layers; the model and each chunk are a Sequential."""


class NnBuilder(Builder[Module]):
    """For the layers of `hpctrain.nn`; `xp` is numpy or cupy."""

    def __init__(self, xp: ArrayModule, dtype: str, seed: int, specs: Sequence[Buildable], axes: Axes) -> None:
        super().__init__(seed, specs, axes)
        self.xp, self.dtype = xp, dtype

    def create(self, spec: Buildable) -> Module:
        return spec.build_nn(self)

    def _assemble(self, layers: dict[str, Module], chunks: Mapping[int, dict[str, Module]], draw: Draw) -> Stage:
        model = Sequential(layers)
        parts = {number: model.part([*chunk]) for number, chunk in chunks.items()}
        if 0 in parts:
            parts[0].skip_input_gradient()
        parameters = dict(model.named_parameters())
        for name, array in draw({name: parameter.value.shape for name, parameter in parameters.items()}):
            parameters[name].value[...] = self.xp.asarray(array.astype(self.dtype, copy=False))
        return Stage(model, parts)


class TorchBuilder(Builder[TorchModule]):
    """For torch, on the CPU. It skips torch's own initialisation, and so draws none of its random numbers."""

    def __init__(self, dtype: str, seed: int, specs: Sequence[Buildable], axes: Axes) -> None:
        import torch

        from hpctrain.nn.torch_operator import torch_axis

        super().__init__(seed, specs, axes)
        self.dtype: torch.dtype = getattr(torch, dtype)
        self.tensor = torch_axis(self.tensor)

    def create(self, spec: Buildable) -> TorchModule:
        from hpctrain.nn.torch_skip_init import WithoutInitialValues
        from hpctrain.torch_support.tracing.torch_init_recorder import SMALL_BYTES, exchange

        with WithoutInitialValues():
            layer = spec.build_torch(self)
        for weights in layer.parameters() if self.defers else ():
            if weights.nbytes > SMALL_BYTES:
                exchange(weights, weights.new_empty(weights.shape, device="meta"))
        return layer

    def _assemble(
        self, layers: dict[str, TorchModule], chunks: Mapping[int, dict[str, TorchModule]], draw: Draw
    ) -> Stage:
        import torch

        from hpctrain.nn.torch_transformer import mark_tables
        from hpctrain.torch_support.tracing.torch_deferred_init import defer, stand_in

        model = torch.nn.Sequential(OrderedDict(layers))
        mark_tables(model)
        parameters = dict(model.named_parameters())
        shapes = {name: tuple(parameter.shape) for name, parameter in parameters.items()}

        # `draw` yields arrays in the order of the shapes, and needs all shapes of a layer.
        def draw_one(name: str) -> torch.Tensor:
            layer = name.rpartition(".")[0] + "."
            of_layer = {other: shape for other, shape in shapes.items() if other.startswith(layer)}
            return torch.from_numpy(next(draw({name: shapes[name]} | of_layer))[1])

        allocated = {name: shape for name, shape in shapes.items() if not parameters[name].is_meta}
        for name, array in islice(draw(allocated | shapes), len(allocated)):
            parameters[name].detach().copy_(torch.from_numpy(array))
        for name in shapes.keys() - allocated:
            defer(parameters[name], partial(draw_one, name))
        stand_in(model)
        return Stage(model, {number: torch.nn.Sequential(OrderedDict(chunk)) for number, chunk in chunks.items()})
