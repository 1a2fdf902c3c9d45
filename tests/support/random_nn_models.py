"""Seeded random models of `hpctrain.nn` with ties, repeated layers and buffers, each with its twin in torch."""

import random
from dataclasses import dataclass, field

import numpy as np
import torch

from hpctrain import nn

WIDTH = 4


class Transposed(nn.Module):
    """x @ W for the weights W of a Linear layer, which it only holds."""

    def __init__(self, linear):
        super().__init__()
        self.linear = linear

    def _forward(self, x):
        return x @ self.linear.weight.value, x

    def _backward_input(self, gradient, x):
        return gradient @ self.linear.weight.value.T, (gradient, x)

    def _backward_weight(self, kept):
        gradient, x = kept
        self.linear.weight.gradient += x.T @ gradient


class FirstRow(nn.Module):
    """Adds a view of a parameter of another layer, which it lists."""

    def __init__(self, weight):
        super().__init__()
        self.weight = weight

    def _forward(self, x):
        return x + self.weight.value[0], None

    def _backward_input(self, gradient, _):
        return gradient, gradient

    def _backward_weight(self, gradient):
        self.weight.gradient[0] += gradient.sum(0)

    def named_parameters(self):
        return [("weight", self.weight)]


class Shift(nn.Module):
    """Adds a constant buffer, and notes in another that it has been trained."""

    def __init__(self, values):
        super().__init__()
        self.values, self.is_trained = values.copy(), np.zeros((), bool)

    def _forward(self, x):
        self.is_trained |= self.training
        return x + self.values, None

    def _backward_input(self, gradient, _):
        return gradient, None

    def named_buffers(self):
        return [("values", self.values), ("is_trained", self.is_trained)]


@dataclass
class Twins:
    """`functions` compute the layers in torch. `tensors` has the twin of each parameter and of each running mean."""

    layers: list = field(default_factory=list)
    functions: list = field(default_factory=list)
    tensors: dict = field(default_factory=dict)

    def add(self, layer, function):
        self.layers.append(layer)
        self.functions.append(function)

    def twin_of(self, parameter, generator):
        parameter.value[...] = generator.normal(size=parameter.value.shape) / 2
        self.tensors[id(parameter)] = torch.tensor(parameter.value, requires_grad=True)
        return self.tensors[id(parameter)]

    def __call__(self, x):
        for function in self.functions:
            x = function(x)
        return x


def random_twins(seed, *, has_batch_norm):
    """Return a model and its twin. It has four new Linear layers, so that each stage gets weights."""
    choices, generator, twins, linears = random.Random(seed), np.random.default_rng(seed), Twins(), []
    kinds = ["repeated", "held", "view", "residual", "buffer", "norm", *["batch norm"] * (3 * has_batch_norm)]
    for _ in range(4):
        linear = nn.Linear(np, WIDTH, WIDTH, "float64")
        weight, bias = twins.twin_of(linear.weight, generator), twins.twin_of(linear.bias, generator)
        linears.append((linear, weight, bias))
        twins.add(linear, lambda x, w=weight, b=bias: x @ w.T + b)
        twins.add(nn.Tanh(np), torch.tanh)
        for kind in choices.choices(kinds, k=2):
            _add(twins, kind, *choices.choice(linears), generator)
    model = nn.Sequential(twins.layers)
    named = [*model.named_parameters(), *model.named_buffers()]
    return model, twins, {name: twins.tensors[id(array)] for name, array in named}


def _add(twins, kind, linear, weight, bias, generator):
    if kind == "repeated":
        twins.add(linear, lambda x: x @ weight.T + bias)
    elif kind == "held":
        twins.add(Transposed(linear), lambda x: x @ weight)
    elif kind == "view":
        twins.add(FirstRow(linear.weight), lambda x: x + weight[0])
    elif kind == "residual":
        twins.add(nn.Residual([Transposed(linear), nn.Sigmoid(np)]), lambda x: x + (x @ weight).sigmoid())
    elif kind == "buffer":
        layer = Shift(generator.normal(size=WIDTH))
        values = twins.tensors[id(layer.values)] = torch.tensor(layer.values)
        twins.tensors[id(layer.is_trained)] = torch.tensor(True)
        twins.add(layer, lambda x: x + values)
    elif kind == "norm":
        layer = nn.LayerNorm(np, WIDTH, "float64")
        scale, shift = twins.twin_of(layer.weight, generator), twins.twin_of(layer.bias, generator)
        twins.add(layer, lambda x: torch.nn.functional.layer_norm(x, (WIDTH,), scale, shift))
    else:
        layer, twin = nn.BatchNorm(np, WIDTH, "float64"), torch.nn.BatchNorm1d(WIDTH, dtype=torch.float64)
        for name, parameter in layer.named_parameters():
            setattr(twin, name, torch.nn.Parameter(twins.twin_of(parameter, generator)))
            twins.tensors[id(parameter)] = getattr(twin, name)
        twins.tensors |= {id(array): getattr(twin, name) for name, array in layer.named_buffers()}
        twins.add(layer, twin)
