"""A user's model for NumPy, whose runs the fixtures of releases hold. A change of it spoils those runs."""

from hpctrain import nn


class Shift(nn.Module):
    def __init__(self, xp, features, dtype):
        super().__init__()
        self.offset = nn.Parameter(xp.zeros(features, dtype), xp.zeros(features, dtype))

    def _forward(self, x):
        return x + self.offset.value, None

    def _backward_input(self, gradient, kept):
        return gradient, gradient

    def _backward_weight(self, gradient):
        self.offset.gradient += gradient.sum(0)

    def named_parameters(self):
        return [("offset", self.offset)]


def network(xp, dtype, seed, input_shape, num_outputs):
    hidden = [nn.Linear(xp, input_shape[0], 3, dtype), nn.Tanh(xp), Shift(xp, 3, dtype)]
    model = nn.Sequential([*hidden, nn.Linear(xp, 3, num_outputs, dtype)])
    nn.initialize(model, seed)
    return model
