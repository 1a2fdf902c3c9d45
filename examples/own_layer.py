"""A model for NumPy or CuPy with a layer of your own, for a job or for numpy_stages.py.

mpirun -n 2 python -m hpctrain.train model.factory=own_layer:network model.engine=numpy

`python own_layer.py` checks the gradients of the layer.
"""

from math import prod

import numpy as np

from hpctrain import nn


class Gain(nn.Module):
    """Multiplies each feature by a weight of its own."""

    def __init__(self, xp, features, dtype):
        super().__init__()
        self.gain = nn.Parameter(xp.ones(features, dtype), xp.zeros(features, dtype))  # the value and its gradient

    def _forward(self, x):
        return x * self.gain.value, x  # the output, and what _backward_input needs

    def _backward_input(self, gradient, x):
        return gradient * self.gain.value, (gradient, x)  # the gradient of x, and what _backward_weight needs

    def _backward_weight(self, kept):
        gradient, x = kept
        self.gain.gradient += (gradient * x).sum(0)

    def named_parameters(self):
        return [("gain", self.gain)]


def network(xp, dtype, seed, input_shape, num_outputs, width=128):
    """A job passes the first five arguments, and takes others from model.options."""
    first = [nn.Flatten(), nn.Linear(xp, prod(input_shape), width, dtype), nn.Tanh(xp), Gain(xp, width, dtype)]
    second = [nn.Linear(xp, width, width, dtype), nn.Tanh(xp), nn.Linear(xp, width, num_outputs, dtype)]
    model = nn.Sequential([*first, *second])
    nn.initialize(model, seed)
    return model


if __name__ == "__main__":
    nn.check_gradients(Gain(np, 5, "float32"), np.linspace(-1, 1, 15, dtype="float32").reshape(3, 5))
    print("the gradients are right")
