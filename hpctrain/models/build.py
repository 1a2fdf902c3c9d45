"""Builds a model with its initial weights from the settings of a job, completely or only some blocks, for either
engine.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from itertools import chain
from math import prod
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part
from hpctrain.models.built_in.autoencoder import autoencoder
from hpctrain.models.built_in.cnn import cnn
from hpctrain.models.built_in.gan import gan
from hpctrain.models.built_in.mlp import mlp
from hpctrain.models.built_in.recurrent import lstm, rnn
from hpctrain.models.built_in.transformer import transformer
from hpctrain.models.built_in.tree_lstm import tree_lstm
from hpctrain.models.built_in.unet import unet
from hpctrain.models.initial_weights import draw_parts, gpt2_initial_weights, initial_weights
from hpctrain.models.model_size import ModelSize, SizeCheck, count_weights, size_of_layers
from hpctrain.nn.blocks import Blocks, Stage
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.layer_interface import Library
from hpctrain.nn.layer_spec import LayerSpec, LayerSpecs
from hpctrain.nn.loss import SplitClasses
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.without_communication import Axes, Note, without_communication
from hpctrain.parallel.domain.spec_rules import split_field
from hpctrain.parallel.tensor.sequence_rules import split_positions
from hpctrain.parallel.tensor.spec_rules import classes_of, parts_of, split_layers

if TYPE_CHECKING:
    import torch

    from hpctrain.job import settings as job
    from hpctrain.nn.module import ArrayModule, Module

# For each kind: its layers, and the function for its initial weights.
_KINDS: Mapping[str, tuple[Callable[..., list[LayerSpec]], Callable[..., Iterator[tuple[str, np.ndarray]]]]] = {
    "autoencoder": (autoencoder, initial_weights),
    "cnn": (cnn, initial_weights),
    "gan": (gan, initial_weights),
    "lstm": (lstm, initial_weights),
    "mlp": (mlp, initial_weights),
    "rnn": (rnn, initial_weights),
    "transformer": (transformer, gpt2_initial_weights),
    "tree_lstm": (tree_lstm, initial_weights),
    "unet": (unet, initial_weights),
}


class KindBlocks:
    """Implements `Blocks` for the built-in `settings.kind`. No layer is created before `build`.

    Args:
        settings: the section `model` of a job.
        library: that creates the layers, with the ranks that divide images, layers and experts.
        input_shape: of one sample.
        num_outputs: classes, or numbers to predict.
        seed: of the run.
        axis: the ranks that divide its layers.
        domain: the ranks that divide its images.
        experts: the ranks that divide its experts.

    Raises ModelError if the shapes do not fit.
    """

    def __init__(
        self,
        settings: job.Model,
        library: Callable[[DomainAxis, TensorAxis, ExpertAxis], Library[Any]],
        *,
        input_shape: tuple[int, ...],
        num_outputs: int,
        seed: int,
        axis: TensorAxis,
        domain: DomainAxis,
        experts: ExpertAxis,
    ) -> None:
        self.notes: Sequence[str] = ()
        network, draw = _KINDS[settings.kind]
        self._library_for, self._axes, self._library = library, (domain, axis, experts), library(domain, axis, experts)
        of_images, self.domain = split_field(
            network(LayerSpecs(), settings, input_shape, num_outputs), input_shape, domain.size, domain.rank
        )
        # The logits of tokens stay divided like their vectors: together they may be larger than the rest of the model.
        gathers = of_images[0].layer != "embedding"
        if axis.positions:
            of_images = split_positions(of_images, input_shape, axis.size, axis.rank)
        given = None
        if axis.size > 1 and axis.features:
            if axis.features < axis.size:
                raise ModelError(
                    f"data.partition=feature with parallel.tensor={axis.size}: a sample has only {axis.features} "
                    f"numbers, so some ranks would have none: use parallel.tensor={axis.features} or less"
                )
            given = Part.of(axis.features, axis.size, axis.rank)
            self.domain = replace(self.domain, features=given.ranges[0])
        self._specs = split_layers(of_images, axis.size, axis.rank, gathers=gathers, given=given)
        self.parts = dict(parts_of(dict(zip(self.names, self._specs, strict=True)), experts))
        if axis.size > 1 and not self.parts:
            raise ModelError(f"parallel.tensor={axis.size}: no layer of the model has that many outputs")
        num_branches = sum(spec.layer == "residual" for spec in self._specs)
        self._draw = partial(draw, seed=seed, num_branches=num_branches)

    @cached_property
    def names(self) -> Sequence[str]:
        """Their positions."""
        return [str(index) for index in range(len(self._specs))]

    @property
    def num_weights(self) -> Sequence[int]:
        """From shapes: allocates nothing."""
        return [*count_weights(self._specs, *self._axes)]

    def check(self, inputs: np.ndarray, *, same_bits: bool) -> None:
        """Does nothing: the model is defined by its blocks."""

    def build(self, chunks: Mapping[int, range] | None = None) -> Stage:
        """Allocates only these blocks, and a block whose weights they use."""
        return self._build(self._axes, chunks)

    def build_copy(self, chunks: Mapping[int, range] | None, note: Note) -> Stage:
        """Creates new blocks each time."""
        return self._build(without_communication(*self._axes, note), chunks)

    def _build(self, axes: Axes, chunks: Mapping[int, range] | None) -> Stage:
        library, specs = self._library_for(*axes), self._specs
        chunks = chunks or {0: range(len(specs))}
        own = set(chain.from_iterable(chunks.values()))
        made: dict[LayerSpec, Any] = {}
        with library.creating():
            for index in sorted(own):
                specs[index].make(library, made)
        layers = {name: made[spec] for name, spec in zip(self.names, specs, strict=True) if spec in made}
        names = {number: [self.names[index] for index in blocks] for number, blocks in chunks.items()}
        stage = library.assemble(layers, names, partial(draw_parts, self._draw, self.parts))
        classes = classes_of(specs[-1])
        split = SplitClasses(axes[1], classes.ranges[0], classes.length) if classes else None
        return replace(stage, domain=self.domain, classes=split)


def check_shape(
    settings: job.Model,
    input_shape: tuple[int, ...],
    tensor: int = 1,
    domain: int = 1,
    experts: int = 1,
    sequence_parallel: bool = False,
) -> None:
    """Raise ModelError if the built-in model does not support samples of this shape, or this number of ranks.

    Creates no layers.
    """
    network, _ = _KINDS[settings.kind]
    of_images, _ = split_field(network(LayerSpecs(), settings, input_shape, prod(input_shape)), input_shape, domain, 0)
    if sequence_parallel:
        split_positions(of_images, input_shape, tensor, 0)
    layers = split_layers(of_images, tensor, 0)
    dict(parts_of(dict(zip(map(str, range(len(layers))), layers, strict=True)), ExpertAxis(size=experts)))


def built_in_size(settings: job.Model, input_shape: tuple[int, ...], num_outputs: int) -> ModelSize:
    """The size of the whole built-in model, without creating it. Raises ModelError if the shapes do not fit."""
    network, _ = _KINDS[settings.kind]
    specs = network(LayerSpecs(), settings, input_shape, num_outputs)
    return size_of_layers(specs, input_shape, is_torch=settings.engine == "torch")


def torch_blocks(
    settings: job.Model,
    *,
    input_shape: tuple[int, ...],
    num_outputs: int,
    seed: int,
    dtype: str,
    axis: TensorAxis | None = None,
    domain: DomainAxis | None = None,
    experts: ExpertAxis | None = None,
    in_stages: bool = False,
    size_check: SizeCheck | None = None,
) -> Blocks:
    """A torch model on the CPU: that of `settings.factory`, with keyed dropout, or the built-in `settings.kind`.

    The state of torch's random generators is unchanged.

    Args:
        settings: the section `model` of a job.
        input_shape: of one sample.
        num_outputs: classes, or numbers to predict.
        seed: of the run.
        dtype: "float32" or "float64".
        axis: the ranks that divide the layers of a built-in model; without it, this rank has all of each layer.
        domain: the ranks that divide the images; without it, this rank has complete images.
        experts: the ranks that divide the experts; without it, this rank has all of them.
        in_stages: the model will be divided into stages: so also for a user's own model, large weights are allocated
            only in blocks that are built.
        size_check: for a user's own model.

    Raises ModelError if the shapes do not fit or the factory cannot be used.
    """
    import torch

    if settings.factory:
        from hpctrain.parallel.pipeline.torch_blocks import ModuleBlocks

        sizes: dict[str, Any] = {"input_shape": input_shape, "num_outputs": num_outputs, "seed": seed, "dtype": dtype}
        return ModuleBlocks(own_module(settings, **sizes, deferred=in_stages, size_check=size_check))
    from hpctrain.models.torch_layers import TorchLayers

    axes: dict[str, Any] = {
        "axis": axis or TensorAxis(),
        "domain": domain or DomainAxis(),
        "experts": experts or ExpertAxis(),
    }
    library = partial(TorchLayers, getattr(torch, dtype), seed)
    return KindBlocks(settings, library, input_shape=input_shape, num_outputs=num_outputs, seed=seed, **axes)


def own_module(
    settings: job.Model,
    *,
    input_shape: tuple[int, ...],
    num_outputs: int,
    seed: int,
    dtype: str,
    deferred: bool,
    size_check: SizeCheck | None = None,
) -> torch.nn.Module:
    """The module of `settings.factory`, with keyed dropout. Arguments as for `torch_blocks`.

    `deferred`: large weights have no memory until `torch_deferred_init.materialize`.
    """
    import torch

    from hpctrain.models.factory import call_factory
    from hpctrain.nn.torch_dropout import replace_dropout
    from hpctrain.nn.torch_transformer import mark_tables
    from hpctrain.tracing.torch_deferred_init import stand_in

    torch_dtype = getattr(torch, dtype)
    model = call_factory(
        settings, input_shape=input_shape, num_outputs=num_outputs, seed=seed, deferred=deferred, size_check=size_check
    )
    stand_in(model, torch_dtype)
    replace_dropout(model, seed)
    mark_tables(model)
    return model.to(torch_dtype)


def nn_blocks(
    settings: job.Model,
    xp: ArrayModule,
    *,
    input_shape: tuple[int, ...],
    num_outputs: int,
    seed: int,
    dtype: str,
    axis: TensorAxis | None = None,
    domain: DomainAxis | None = None,
    experts: ExpertAxis | None = None,
) -> Blocks:
    """The same network of `hpctrain.nn` layers, with the same names and initial weights.

    Args:
        settings: the section `model` of a job.
        xp: numpy or cupy.
        input_shape: of one sample.
        num_outputs: classes, or numbers to predict.
        seed: of the run.
        dtype: "float32" or "float64".
        axis, domain, experts: as for `torch_blocks`.

    Raises ModelError where the shapes do not fit.
    """
    from hpctrain.models.nn_layers import NnLayers

    axes: dict[str, Any] = {
        "axis": axis or TensorAxis(),
        "domain": domain or DomainAxis(),
        "experts": experts or ExpertAxis(),
    }
    library = partial(NnLayers, xp, dtype, seed)
    return KindBlocks(settings, library, input_shape=input_shape, num_outputs=num_outputs, seed=seed, **axes)


def build_torch(settings: job.Model, **sizes: Any) -> torch.nn.Module:
    """The whole model of `torch_blocks`, with the same arguments."""
    model: torch.nn.Module = torch_blocks(settings, **sizes).build().chunks[0]
    return model


def build_nn(settings: job.Model, xp: ArrayModule, **sizes: Any) -> Module:
    """The whole model of `nn_blocks`, with the same arguments. Its `backward` returns None."""
    model: Module = nn_blocks(settings, xp, **sizes).build().chunks[0]
    return model
