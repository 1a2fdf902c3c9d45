"""Layers and models of `hpctrain.nn` as a user writes them."""

from math import prod

import numpy as np

import hpctrain
from hpctrain import nn


class Gain(nn.Module):
    def __init__(self, xp, features, dtype="float64"):
        super().__init__()
        self.gain = nn.Parameter(xp.ones(features, dtype), xp.zeros(features, dtype))

    def _forward(self, x):
        return x * self.gain.value, x

    def _backward_input(self, gradient, x):
        return gradient * self.gain.value, (gradient, x)

    def _backward_weight(self, kept):
        gradient, x = kept
        self.gain.gradient += (gradient * x).sum(0)

    def named_parameters(self):
        return [("gain", self.gain)]


class Gated(nn.Module):
    """x * tanh(linear(x)) + shift: it has a parameter beside the layer in it."""

    def __init__(self, xp, features, dtype="float64"):
        super().__init__()
        self.gate = nn.Sequential([nn.Linear(xp, features, features, dtype), nn.Tanh(xp)])
        self.shift = nn.Parameter.zeros(xp, (features,), dtype)

    def _forward(self, x):
        gate, saved = self.gate.forward_pass(x)
        return x * gate + self.shift.value, (x, gate, saved)

    def _backward_input(self, gradient, saved):
        x, gate, of_gate = saved
        inner, kept = self.gate.backward_input(gradient * x, of_gate)
        return gradient * gate + inner, (gradient, kept)

    def _backward_weight(self, kept):
        self.shift.gradient += kept[0].sum(0)
        self.gate.backward_weight(kept[1])

    def named_parameters(self):
        return [*((f"gate.{name}", its) for name, its in self.gate.named_parameters()), ("shift", self.shift)]

    def modules(self):
        yield self
        yield from self.gate.modules()


class KeepsInput(Gain):
    """As courses write it: right only while one pass is in progress."""

    def _forward(self, x):
        self.x = x
        return x * self.gain.value, None

    def _backward_input(self, gradient, _):
        return gradient * self.gain.value, (gradient, self.x)


class Wider(Gain):
    def _backward_input(self, gradient, x):
        return (gradient * self.gain.value)[:, :1], (gradient, x)


def network(xp, dtype, seed, input_shape, num_outputs, width=7, tied=False, dropout=0.2, middle="Gain"):
    """It has 9 blocks with weights, enough for two chunks on each of four stages. `tied`: two of them are one."""
    square = [nn.Linear(xp, width, width, dtype) for _ in range(4)]
    layers = [nn.Flatten(), nn.Linear(xp, prod(input_shape), width, dtype), nn.Tanh(xp), square[0]]
    make_middle = globals().get(middle) or getattr(nn, middle)
    layers += [make_middle(xp, width, dtype), nn.Dropout(xp, dropout, seed=seed, name="drop"), square[1]]
    layers += [Gated(xp, width, dtype), nn.Residual([square[2], nn.GELU(xp)]), nn.LayerNorm(xp, width, dtype)]
    layers += [square[0] if tied else square[3], nn.Linear(xp, width, num_outputs, dtype)]
    model = nn.Sequential(layers)
    nn.initialize(model, seed)
    return model


class Placed(nn.Sequential):
    def tensor_placements(self):
        return {"1": hpctrain.column(), "3": hpctrain.row()}


def placed(xp, dtype, seed, num_outputs, gain_inside=False):
    inner = Gain(xp, 12, dtype) if gain_inside else nn.Tanh(xp)
    layers = [nn.Flatten(), nn.Linear(xp, 64, 12, dtype), inner, nn.Linear(xp, 12, 6, dtype), Gain(xp, 6, dtype)]
    model = Placed([*layers, nn.Linear(xp, 6, num_outputs, dtype)])
    nn.initialize(model, seed)
    return model


def like_built_in(xp, dtype, seed, num_outputs, width=16):
    """The mlp of a job with one hidden layer."""
    hidden = nn.Linear(xp, 64, width, dtype), nn.ReLU(xp), nn.Dropout(xp, 0.0, seed=seed, name="dropout0")
    model = nn.Sequential([nn.Flatten(), *hidden, nn.Linear(xp, width, num_outputs, dtype)])
    nn.initialize(model, seed)
    return model


def drawn(dtype):
    """Its weights come from NumPy's global generator."""
    model = nn.Sequential([nn.Flatten(), nn.Linear(np, 64, 9, dtype), nn.Tanh(np), nn.Linear(np, 9, 10, dtype)])
    for _, parameter in model.named_parameters():
        parameter.value[...] = np.random.randn(*parameter.value.shape) / 8
    return model


def one_block(xp, dtype, seed):
    model = nn.Residual([nn.Linear(xp, 8, 8, dtype)])
    nn.initialize(model, seed)
    return model


def fixed_dtype(xp):
    return nn.Sequential([nn.Flatten(), nn.Linear(xp, 64, 10, "float32")])


def too_few_outputs(xp, dtype):
    return nn.Sequential([nn.Flatten(), nn.Linear(xp, 64, 3, dtype)])


def no_module():
    return [nn.Flatten()]
