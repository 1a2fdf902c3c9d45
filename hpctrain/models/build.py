"""Builds the model of a job's settings, with its initial weights, for either engine."""

from __future__ import annotations

from functools import partial
from importlib import import_module
from math import prod
from typing import TYPE_CHECKING, Any

from hpctrain.assembly.divisible import Blocks
from hpctrain.models.layers.blocks import LayerBlocks, NewBuilder
from hpctrain.models.layers.builder import NnBuilder, TorchBuilder
from hpctrain.models.layers.spec import LayerSpec, Shape
from hpctrain.models.layers.split import SplitModel
from hpctrain.models.model_size import ModelSize, size_of_layers
from hpctrain.nn.domain_axis import DomainAxis
from hpctrain.nn.experts import ExpertAxis
from hpctrain.nn.initial_weights import gpt2_initial_weights, initial_weights
from hpctrain.nn.tensor_axis import TensorAxis

if TYPE_CHECKING:
    import torch

    from hpctrain.job import settings as job
    from hpctrain.nn.module import ArrayModule, Module


def _layers(settings: job.Model, input_shape: Shape, num_outputs: int) -> list[LayerSpec]:
    """Each `model.kind` is a function of that name in `built_in/`. A job imports only the layers of its kind."""
    file = "recurrent" if settings.kind in ("lstm", "rnn") else settings.kind
    layers_of_kind = getattr(import_module(f"hpctrain.models.built_in.{file}"), settings.kind)
    layers: list[LayerSpec] = layers_of_kind(settings, input_shape, num_outputs)
    return layers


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
    whole = SplitModel(_layers(settings, input_shape, prod(input_shape)), input_shape)
    layers = TensorAxis(size=tensor, positions=input_shape[0] if sequence_parallel else 0)
    whole.split_samples(DomainAxis(size=domain)).split_layers(layers).split_experts(ExpertAxis(size=experts))


def built_in_size(settings: job.Model, input_shape: tuple[int, ...], num_outputs: int) -> ModelSize:
    """The size of the whole built-in model, without creating it. Raises ModelError if the shapes do not fit."""
    layers = _layers(settings, input_shape, num_outputs)
    return size_of_layers(layers, input_shape, is_torch=settings.engine == "torch")


def built_in_model(
    settings: job.Model,
    xp: ArrayModule | None = None,
    *,
    input_shape: Shape,
    num_outputs: int,
    seed: int,
    dtype: str,
    sequence_parallel: bool = False,
    splits_inputs: bool = False,
    sharded: bool = False,
) -> Blocks:
    """The model `settings.kind`, without memory yet. It has the same names and initial weights for every library.

    Args:
        settings: the section `model` of a job.
        xp: numpy or cupy, for layers of `hpctrain.nn`; None: torch, on the CPU.
        input_shape: of one sample.
        num_outputs: classes, or numbers to predict.
        seed: of the run.
        dtype: "float32" or "float64".
        sequence_parallel, splits_inputs, sharded: see `LayerBlocks`.

    Raises ModelError if the shapes do not fit.
    """
    builder: NewBuilder = partial(TorchBuilder, dtype, seed) if xp is None else partial(NnBuilder, xp, dtype, seed)
    draw = partial(initial_weights, seed=seed)
    if settings.kind == "transformer":
        draw = partial(gpt2_initial_weights, seed=seed, num_branches=2 * settings.layers)
    layers = _layers(settings, input_shape, num_outputs)
    return LayerBlocks(
        layers,
        input_shape,
        builder,
        draw,
        sequence_parallel=sequence_parallel,
        splits_inputs=splits_inputs,
        sharded=sharded,
    )


def build_torch(settings: job.Model, *, seed: int, dtype: str, **sizes: Any) -> torch.nn.Module:
    """The whole model in torch, built-in or of `settings.factory`, for predictions. See `built_in_model`."""
    import torch

    from hpctrain.models.factory import call_factory
    from hpctrain.nn.torch_dropout import replace_dropout
    from hpctrain.torch_support.torch_dtypes import cast_module

    if not settings.factory:
        model: torch.nn.Module = built_in_model(settings, seed=seed, dtype=dtype, **sizes).build().chunks[0]
        return model
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)
        model = call_factory(settings, **sizes)
    replace_dropout(model, seed)
    return cast_module(model, getattr(torch, dtype))


def build_nn(settings: job.Model, xp: ArrayModule, **sizes: Any) -> Module:
    """The whole model of `hpctrain.nn`, built-in or of `settings.factory`, for predictions. See `built_in_model`."""
    if settings.factory:
        from hpctrain.models.factory import call_nn_factory

        return call_nn_factory(settings, xp, **sizes)
    model: Module = built_in_model(settings, xp, **sizes).build().chunks[0]
    return model
