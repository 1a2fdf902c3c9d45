"""The layers that docs/numpy.md shows for existing layers and for tied weights."""

import copy
import re
from pathlib import Path

import numpy as np

from hpctrain import nn

PAGE = (Path(__file__).parents[3] / "docs" / "numpy.md").read_text()
GENERATOR = np.random.default_rng(0)


def shown(name):
    names = {"nn": nn, "copy": copy}
    exec(re.search(rf"```python\n(class {name}\(.*?)```", PAGE, re.DOTALL)[1], names)
    return names[name]


class Dense:
    """As courses write it, with a running mean of its inputs."""

    def __init__(self):
        self.W, self.b, self.mean = GENERATOR.normal(size=(4, 3)), np.zeros(3), np.zeros(4)

    def forward(self, x):
        self.x = x
        if self.training:
            self.mean = 0.5 * self.mean + 0.5 * x.mean(0)
        return x @ self.W + self.b

    def backward(self, gradient):
        self.dW, self.db = self.x.T @ gradient, gradient.sum(0)
        return gradient @ self.W.T


def test_a_kept_layer_has_right_gradients_and_its_statistics():
    layer, x = shown("Kept")(Dense(), ["W", "b"], ["mean"]), GENERATOR.normal(size=(5, 4))
    nn.check_gradients(layer, x)
    layer.forward(x)
    layer.forward(x)
    np.testing.assert_allclose(dict(layer.named_buffers())["mean"], 0.75 * x.mean(0))


def test_a_tied_head_adds_to_the_gradient_of_the_table():
    embedding = nn.Embedding(np, 7, 4)
    model = nn.Sequential([embedding, nn.Tanh(np), shown("TiedHead")(embedding)])
    nn.initialize(model, 0)
    assert [name for name, _ in model.named_parameters()] == ["0.weight"]
    nn.check_gradients(model, GENERATOR.integers(0, 7, (3, 5)))
