"""Builds the model of a job's settings, with its initial weights, for either engine."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from math import prod
from typing import TYPE_CHECKING, Any

from hpctrain.layers.blocks import LayerBlocks, NewBuilder
from hpctrain.layers.builder import NnBuilder, TorchBuilder
from hpctrain.layers.spec import LayerSpec, Shape
from hpctrain.layers.split import split_model
from hpctrain.models.built_in.autoencoder import autoencoder
from hpctrain.models.built_in.cnn import cnn
from hpctrain.models.built_in.gan import gan
from hpctrain.models.built_in.mlp import mlp
from hpctrain.models.built_in.recurrent import lstm, rnn
from hpctrain.models.built_in.transformer import transformer
from hpctrain.models.built_in.tree_lstm import tree_lstm
from hpctrain.models.built_in.unet import unet
from hpctrain.models.initial_weights import gpt2_initial_weights, initial_weights
from hpctrain.models.model_size import ModelSize, SizeCheck, size_of_layers
from hpctrain.nn.blocks import Blocks
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.without_communication import Axes

if TYPE_CHECKING:
    import torch

    from hpctrain.job import settings as job
    from hpctrain.nn.module import ArrayModule, Module

_KINDS: Mapping[str, Callable[[job.Model, Shape, int], list[LayerSpec]]] = {
    "autoencoder": autoencoder,
    "cnn": cnn,
    "gan": gan,
    "lstm": lstm,
    "mlp": mlp,
    "rnn": rnn,
    "transformer": transformer,
    "tree_lstm": tree_lstm,
    "unet": unet,
}
"""For each `model.kind` its layers, given the shape of a sample and the number of outputs."""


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
    tensor_axis = TensorAxis(size=tensor, positions=input_shape[0] if sequence_parallel else 0)
    layers = _KINDS[settings.kind](settings, input_shape, prod(input_shape))
    split_model(layers, input_shape, (DomainAxis(size=domain), tensor_axis, ExpertAxis(size=experts)))


def built_in_size(settings: job.Model, input_shape: tuple[int, ...], num_outputs: int) -> ModelSize:
    """The size of the whole built-in model, without creating it. Raises ModelError if the shapes do not fit."""
    layers = _KINDS[settings.kind](settings, input_shape, num_outputs)
    return size_of_layers(layers, input_shape, is_torch=settings.engine == "torch")


def _built_in_blocks(
    settings: job.Model, input_shape: Shape, num_outputs: int, seed: int, axes: Axes, builder: NewBuilder
) -> Blocks:
    draw = partial(initial_weights, seed=seed)
    if settings.kind == "transformer":
        draw = partial(gpt2_initial_weights, seed=seed, num_branches=2 * settings.layers)
    return LayerBlocks(_KINDS[settings.kind](settings, input_shape, num_outputs), input_shape, axes, builder, draw)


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
    if settings.factory:
        from hpctrain.parallel.pipeline.torch_blocks import ModuleBlocks

        sizes: dict[str, Any] = {"input_shape": input_shape, "num_outputs": num_outputs, "seed": seed, "dtype": dtype}
        return ModuleBlocks(own_module(settings, **sizes, deferred=in_stages, size_check=size_check))
    axes = domain or DomainAxis(), axis or TensorAxis(), experts or ExpertAxis()
    return _built_in_blocks(settings, input_shape, num_outputs, seed, axes, partial(TorchBuilder, dtype, seed))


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
    axes = domain or DomainAxis(), axis or TensorAxis(), experts or ExpertAxis()
    return _built_in_blocks(settings, input_shape, num_outputs, seed, axes, partial(NnBuilder, xp, dtype, seed))


def build_torch(settings: job.Model, **sizes: Any) -> torch.nn.Module:
    """The whole model of `torch_blocks`, with the same arguments."""
    model: torch.nn.Module = torch_blocks(settings, **sizes).build().chunks[0]
    return model


def build_nn(settings: job.Model, xp: ArrayModule, **sizes: Any) -> Module:
    """The whole model of `nn_blocks`, with the same arguments. Its `backward` returns None."""
    model: Module = nn_blocks(settings, xp, **sizes).build().chunks[0]
    return model
