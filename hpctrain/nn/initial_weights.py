"""Initial weights, the same on every engine, rank and machine: each array has its own random generator."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from math import prod, sqrt

import numpy as np

from hpctrain.arrays.keyed_random import generator
from hpctrain.arrays.library import library_of
from hpctrain.nn.module import Module, Parameter
from hpctrain.nn.sequential import Sequential

Shapes = Mapping[str, tuple[int, ...]]


def initial_weights(shapes: Shapes, seed: int) -> Iterator[tuple[str, np.ndarray]]:
    """Uniform between plus and minus 1 / sqrt(fan_in), torch's default for all layers except embeddings, as float64.

    Scales of norms are 1, and their shifts 0.

    This is He et al. 2015, "Delving deep into rectifiers", with a = sqrt(5). fan_in is the number of inputs of one
    output; a bias uses the fan_in of its weight. All weights of a recurrent layer use the fan_in of the recurrent
    weight. In a layer without a "weight", vectors are 0 and other parameters use their own fan_in.

    Args:
        shapes: of parameters by their names, "<layer>.weight" or "<layer>.bias", or torch's names for a recurrent
            layer; either all parameters of a layer or none.
        seed: of the run.

    Yields names and arrays, one at a time.
    """
    for name, shape in shapes.items():
        layer, _, kind = name.rpartition(".")
        weight = f"{layer}.weight_hh_l0" if name.endswith("_l0") else f"{layer}.weight"
        of_weight = shapes.get(weight, shape)
        if len(of_weight) == 1:
            yield name, np.full(shape, 1.0 if kind == "weight" else 0.0)
            continue
        bound = 1 / sqrt(prod(of_weight[1:]))
        yield name, generator(seed, name).uniform(-bound, bound, shape)


def gpt2_initial_weights(shapes: Shapes, seed: int, num_branches: int) -> Iterator[tuple[str, np.ndarray]]:
    """The initial weights of GPT-2, as float64: matrices normal with deviation 0.02, scales of norms 1, biases 0.

    The output of each residual branch is scaled by 1 / sqrt(number of branches), so the variance of their sum does not
    depend on the depth (Radford et al. 2019, "Language models are unsupervised multitask learners", section 2.3).

    Args:
        shapes: of parameters by their names; the last layer of each branch is called "projection".
        seed: of the run.
        num_branches: residual branches in the whole model.

    Yields names and arrays, one at a time.
    """
    for name, shape in shapes.items():
        if len(shape) == 1 or name.endswith("bias"):
            yield name, np.full(shape, 1.0 if name.endswith(".weight") else 0.0)
        else:
            is_last = name.endswith(("projection.weight", "projection_weight"))
            deviation = 0.02 / sqrt(num_branches) if is_last else 0.02
            yield name, generator(seed, name).normal(0.0, deviation, shape)


def initialize(model: Module, seed: int) -> None:
    """Give the layers of a model their initial weights, the same that they would get in a job.

    The layers of `hpctrain.nn` are created with weights of 0, so call this once, before `distribute`. Layers that you
    have written keep their weights. A weight depends only on the seed and on its name in the model, so it is the same
    on all ranks, and the same for NumPy and CuPy.

    Args:
        model: a layer or a model of `hpctrain.nn`.
        seed: the seed of the random weights.

    Example:
        layer = hpctrain.nn.Linear(np, 4, 2)
        hpctrain.nn.initialize(layer, seed=0)
        assert layer.weight.value.any()
    """
    names = {parameter: name for name, parameter in model.named_parameters()}
    for layer in model.modules():
        own = our_parameters(layer)
        is_subclass = not type(layer).__module__.startswith("hpctrain.")  # it keeps the weights that it has set
        left = {name: its for name, its in own.items() if its in names and not (is_subclass and its.value.any())}
        if not left:
            continue
        first = next(iter(left))
        prefix = f"{names[left[first]].removesuffix(first).removesuffix('.')}."
        shapes = {prefix + name: parameter.value.shape for name, parameter in own.items()}
        for name, array in initial_weights(shapes, seed):
            if parameter := left.get(name.removeprefix(prefix)):
                library_of(parameter.value).from_host(array.astype(parameter.value.dtype), parameter.value)
                del names[parameter]  # a later layer may share it


def our_parameters(layer: Module) -> dict[str, Parameter]:
    """Without those of inner layers. For a user's subclass of one of our layers, those that it inherits."""
    ours = next((kind for kind in type(layer).__mro__ if kind.__module__.startswith("hpctrain.")), object)
    if isinstance(layer, Sequential) or not issubclass(ours, Module):
        return {}
    return dict(ours.named_parameters(layer))
