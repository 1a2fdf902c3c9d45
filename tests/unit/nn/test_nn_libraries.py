"""Layers, losses and optimizers compute on other array libraries what they compute on NumPy, bit for bit.

CuPy is the stand-in of tests/without_gpu: it refuses what CuPy refuses. `standard` is the array API standard.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import cupy
import numpy as np
import pytest
import standard

from hpctrain.job.settings import Model, Optimizer
from hpctrain.models.build import build_nn
from hpctrain.nn.activation import GELU, ReLU, Sigmoid, Tanh
from hpctrain.nn.attention import CausalAttention
from hpctrain.nn.conv import Conv2d
from hpctrain.nn.dropout import Dropout, MaskingNoise, key_dropout
from hpctrain.nn.embedding import Embedding, Positions
from hpctrain.nn.experts import Experts
from hpctrain.nn.image_norm import ImageNorm, image_mean
from hpctrain.nn.layer_norm import LayerNorm
from hpctrain.nn.linear import Linear
from hpctrain.nn.loss import cross_entropy, mean_squared_error
from hpctrain.nn.module import Module
from hpctrain.nn.pool import AvgPool2d, MaxPool2d, Upsample2d
from hpctrain.nn.recurrent import LSTM, RNN
from hpctrain.nn.reshape import Flatten, ImageToSequence, LastPosition, Reshape
from hpctrain.nn.residual import Beside, Residual
from hpctrain.optim.build import build_optimizer


def linear(xp: Any, size: int) -> list[Module]:
    return [Flatten(), Linear(xp, size, size), Reshape(2, 3, 3)]


LIBRARIES = {"cupy": cupy, "standard": standard}
LAYERS: dict[str, tuple[Callable[[Any], Module], tuple[int, ...]]] = {
    "relu": (ReLU, (4, 5)),
    "tanh": (Tanh, (4, 5)),
    "sigmoid": (Sigmoid, (4, 5)),
    "gelu": (GELU, (4, 5)),
    "attention": (lambda xp: CausalAttention(xp, 2), (3, 5, 12)),
    "conv": (lambda xp: Conv2d(xp, 2, 3, 3, 2, 1), (4, 2, 7, 6)),
    "dropout": (lambda xp: Dropout(xp, 0.4, seed=1, name="dropout0"), (4, 3, 5)),
    "masking noise": (lambda xp: MaskingNoise(xp, 0.4, seed=1, name="noise"), (4, 3, 5)),
    "positions": (lambda xp: Positions(xp, 6, 4), (3, 5, 4)),
    "layer norm": (lambda xp: LayerNorm(xp, 6), (3, 4, 6)),
    "image norm": (lambda xp: ImageNorm(xp, 2, image_mean(2, 5)), (3, 2, 5, 4)),
    "linear": (lambda xp: Linear(xp, 5, 3), (4, 2, 5)),
    "linear after conv": (
        lambda xp: Residual([Conv2d(xp, 2, 2, 1), Flatten(), Linear(xp, 18, 18), Reshape(2, 3, 3)]),
        (4, 2, 3, 3),
    ),
    "experts": (lambda xp: Experts(xp, 4, 3, 1.25), (3, 5, 4)),
    "rnn": (lambda xp: RNN(xp, 3, 4), (3, 5, 3)),
    "lstm": (lambda xp: LSTM(xp, 3, 4), (3, 5, 3)),
    "rows": (lambda xp: ImageToSequence(), (3, 2, 5, 4)),
    "last position": (LastPosition, (3, 5, 4)),
    "beside": (lambda xp: Beside(xp, {"0": Conv2d(xp, 2, 3, 3, 1, 1), "1": Upsample2d(xp, 1)}), (4, 2, 7, 6)),
    "upsample": (lambda xp: Upsample2d(xp, 2), (3, 2, 5, 4)),
    "max pool": (lambda xp: MaxPool2d(xp, 2), (3, 2, 5, 4)),
    "average pool": (lambda xp: AvgPool2d(xp, 2), (3, 2, 5, 4)),
}


@pytest.fixture(params=LIBRARIES)
def xp(request: pytest.FixtureRequest) -> Any:
    return LIBRARIES[request.param]


def to_numpy(array: Any) -> np.ndarray:
    return array.get() if isinstance(array, cupy.ndarray) else np.array(getattr(array, "its", array))


def passes(xp: Any, make: Callable[[Any], Module], shape: tuple[int, ...]) -> list[np.ndarray]:
    """The output and all gradients of a layer in float32."""
    random, layer = np.random.default_rng(3), make(xp)
    for _, parameter in layer.named_parameters():
        parameter.value[...] = xp.asarray(random.standard_normal(parameter.value.shape).astype("float32"))
    key_dropout(layer, 2, np.arange(shape[0]))
    output = layer.forward(xp.asarray(random.standard_normal(shape).astype("float32")))
    gradient = layer.backward(xp.asarray(random.standard_normal(output.shape).astype("float32")))
    return [to_numpy(array) for array in (output, gradient, *(p.gradient for _, p in layer.named_parameters()))]


@pytest.mark.parametrize("name", LAYERS)
def test_layers(xp: Any, name: str) -> None:
    for found, expected in zip(passes(xp, *LAYERS[name]), passes(np, *LAYERS[name]), strict=True):
        assert found.dtype == expected.dtype == np.float32
        np.testing.assert_array_equal(found, expected)


def test_embedding(xp: Any) -> None:
    def gradient(xp: Any) -> np.ndarray:
        layer = Embedding(xp, 7, 4)
        output = layer.forward(xp.asarray(np.arange(10).reshape(2, 5) % 7))
        layer.backward(output + 1.5)
        return to_numpy(layer.weight.gradient)

    np.testing.assert_array_equal(gradient(xp), gradient(np))


@pytest.mark.parametrize("positions", [(), (3,)])
def test_losses(xp: Any, positions: tuple[int, ...]) -> None:
    random = np.random.default_rng(4)
    logits = random.standard_normal((5, *positions, 4)).astype("float32")
    targets = random.integers(0, 4, (5, *positions))
    loss, gradient, correct = cross_entropy(xp, xp.asarray(logits), xp.asarray(targets))
    expected = cross_entropy(np, logits, targets)
    assert (loss, correct) == (expected[0], expected[2])
    np.testing.assert_array_equal(to_numpy(gradient), expected[1])
    loss, gradient, _ = mean_squared_error(xp, xp.asarray(logits), xp.asarray(0 * logits))
    expected = mean_squared_error(np, logits, 0 * logits)
    assert loss == expected[0]
    np.testing.assert_array_equal(to_numpy(gradient), expected[1])


@pytest.mark.parametrize("name", ["sgd", "momentum", "nesterov", "adagrad", "rmsprop", "adam", "adamw"])
def test_optimizers(xp: Any, name: str) -> None:
    def trained(xp: Any) -> list[np.ndarray]:
        layer = Linear(xp, 3, 2)
        optimizer = build_optimizer(Optimizer(name=name, lr=0.1, weight_decay=0.01), layer.named_parameters())
        for step in range(3):
            optimizer.zero_grad()
            layer.backward(layer.forward(xp.asarray(np.full((4, 3), step + 1, "float32"))) - 1.0)
            optimizer.step()
        state = [value for key, value in optimizer.state_dict().items() if key != "step"]
        return [to_numpy(array) for array in (layer.weight.value, layer.bias.value, *state)]

    for found, expected in zip(trained(xp), trained(np), strict=True):
        np.testing.assert_array_equal(found, expected)


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("kind", ["cnn", "mlp", "transformer"])
def test_models(xp: Any, kind: str) -> None:
    shape, classes = ((8,), 256) if kind == "transformer" else ((8, 8), 10)

    def trained(xp: Any) -> list[np.ndarray]:
        model = build_nn(
            Model(kind=kind, dropout=0.1), xp, input_shape=shape, num_outputs=classes, seed=0, dtype="float32"
        )
        optimizer = build_optimizer(Optimizer(name="adam", lr=0.01), model.named_parameters())
        random = np.random.default_rng(5)
        for epoch in range(2):
            inputs = random.integers(0, 256, (6, *shape)) if kind == "transformer" else random.random((6, *shape))
            inputs = inputs if kind == "transformer" else inputs.astype("float32")
            targets = random.integers(0, classes, (6, *shape) if kind == "transformer" else 6)
            key_dropout(model, epoch, np.arange(6))
            optimizer.zero_grad()
            _, gradient, _ = cross_entropy(xp, model.forward(xp.asarray(inputs)), xp.asarray(targets))
            model.backward(gradient)
            optimizer.step()
        return [to_numpy(parameter.value) for _, parameter in model.named_parameters()]

    for found, expected in zip(trained(xp), trained(np), strict=True):
        np.testing.assert_array_equal(found, expected)
