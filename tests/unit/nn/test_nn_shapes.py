"""For each shape that torch takes, a layer or a loss has torch's results, or refuses the shape with ModelError."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import prod

import numpy as np
import pytest
import torch
from torch.nn import functional

from hpctrain import nn
from hpctrain.arrays import cache_pieces
from hpctrain.errors import ModelError
from hpctrain.nn import attention, patches, table_rows, torch_transformer

Shape = tuple[int, ...]
pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")

ANY = [(), (5,), (0, 5), (3, 0), (1, 1), (7, 13), (2, 3, 5, 7, 3)]
WIDTH_5 = [(5,), (0, 5), (1, 5), (13, 5), (2, 0, 5), (2, 3, 1, 7, 5)]
IMAGES = [(0, 2, 5, 4), (1, 2, 3, 3), (3, 2, 11, 7), (2, 2, 6, 12)]
NO_IMAGES = [(2, 6, 6), (6, 6), (1, 2, 2, 6, 6)]
SEQUENCES = [(0, 3, 5), (1, 1, 5), (3, 7, 5)]
NO_SEQUENCES = [(7, 5), (5,), (2, 3, 7, 5), (3, 7, 1)]
F64 = {"dtype": "float64"}


def conv(*arguments: int) -> tuple[Callable, Callable]:
    return partial(nn.Conv2d, np, 2, 3, *arguments, **F64), partial(torch.nn.Conv2d, 2, 3, *arguments)


def plain(name: str, *arguments: int, **options: object) -> tuple[Callable, Callable]:
    return partial(getattr(nn, name), np, *arguments), partial(getattr(torch.nn, name), *arguments, **options)


def learning(name: str, *arguments: int, **options: object) -> tuple[Callable, Callable]:
    ours, theirs = plain(name, *arguments, **options)
    return partial(ours, **F64), theirs


# Ours, torch's, the shapes that ours takes, and the shapes that it refuses.
LAYERS: dict[str, tuple[Callable, Callable, list[Shape], list[Shape]]] = {
    **{name: (*plain(name), ANY, []) for name in ("ReLU", "Tanh", "Sigmoid")},
    "GELU": (*plain("GELU", approximate="tanh"), ANY, []),
    "Linear": (*learning("Linear", 5, 3), WIDTH_5, [(), (5, 1)]),
    "LayerNorm": (*learning("LayerNorm", 5), WIDTH_5, [(), (5, 1)]),
    "Conv2d": (*conv(3, 1, 1), IMAGES, [*NO_IMAGES, (1, 1, 5, 5)]),
    "Conv2d with a stride": (*conv(3, 2, 1), IMAGES, NO_IMAGES),
    "Conv2d with gaps": (*conv(2, 3, 0), IMAGES, [(1, 2, 1, 5)]),
    **{
        f"{name} of {size}": (*plain(name, size), IMAGES, [*NO_IMAGES, (1, 2, size - 1, 5)])
        for name in ("MaxPool2d", "AvgPool2d")
        for size in (1, 2, 3)
    },
    "Upsample2d": (partial(nn.Upsample2d, np, 3), partial(torch.nn.Upsample, scale_factor=3), IMAGES, NO_IMAGES),
    **{
        name: (*learning(name, 5, 3, batch_first=True), SEQUENCES, [*NO_SEQUENCES, (2, 0, 5)])
        for name in ("RNN", "LSTM")
    },
    "Positions": (
        partial(nn.Positions, np, 7, 5, **F64),
        partial(torch_transformer.Positions, 7, 5, torch.float64),
        [*SEQUENCES, (2, 0, 5)],
        [*NO_SEQUENCES, (1, 8, 5)],
    ),
    **{
        f"CausalAttention with {kv_heads} keys": (
            partial(nn.CausalAttention, np, 4, kv_heads),
            partial(torch_transformer.CausalAttention, 4, kv_heads),
            [(0, 3, 24), (1, 1, 24), (3, 7, 24), (2, 6, 48)],
            [(7, 24), (2, 3, 7, 24), (3, 7, 25), (3, 0, 24)],
        )
        for kv_heads in (2, 4)
    },
    "Embedding": (*learning("Embedding", 5, 3), ANY, []),
    "Flatten": (nn.Flatten, torch.nn.Flatten, ANY[2:], []),
    "Reshape": (
        partial(nn.Reshape, 2, -1),
        partial(torch.nn.Unflatten, 1, (2, 3)),
        [(0, 6), (5, 6)],
        [(), (6,), (2, 7)],
    ),
}


@pytest.fixture(params=["whole", "in pieces"], autouse=True)
def _piece_sizes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """In pieces, small arrays take the paths of large ones."""
    if request.param == "in pieces":
        monkeypatch.setattr(cache_pieces, "PIECE_BYTES", 90)
        monkeypatch.setattr(patches, "_BAND_BYTES", 4000)
        monkeypatch.setattr(patches, "_WHOLE_BYTES", 0)
        monkeypatch.setattr(table_rows, "_PIECE", 7)
        monkeypatch.setattr(attention, "HOST_BAND", 3)


def assert_close(found: object, expected: torch.Tensor, label: str) -> None:
    wanted = expected.detach().numpy()
    tolerance = 1e-9 * max(abs(wanted).max(initial=0), 1)
    np.testing.assert_allclose(found, wanted, 1e-9, tolerance, err_msg=label, strict=True)


@pytest.mark.parametrize("name", LAYERS)
def test_a_layer(random: np.random.Generator, name: str) -> None:
    make, make_theirs, taken, refused = LAYERS[name]
    cases = [(shape, 1, "C") for shape in taken] + [(taken[-1], 1e3, "C"), (taken[-1], 1, "F")]
    for shape, scale, order in cases:
        ours, theirs, label = make(), make_theirs().double(), f"{shape} times {scale} in the order {order}"
        named = dict(ours.named_parameters())
        for parameter in named.values():
            parameter.value[...] = random.standard_normal(parameter.value.shape)
        theirs.load_state_dict({key: torch.from_numpy(parameter.value) for key, parameter in named.items()})
        has_tokens = name == "Embedding"
        values = random.integers(5, size=shape) if has_tokens else scale * random.standard_normal(shape)
        if "MaxPool" in name:
            values = values.round()  # ties
        x, their_x = np.array(values, order=order), torch.tensor(values, requires_grad=not has_tokens)

        output, expected = ours.forward(x), theirs(their_x)
        expected = expected[0] if isinstance(expected, tuple) else expected
        assert_close(output, expected, label)
        gradient = np.array(random.standard_normal(expected.shape), order=order)
        their_gradient = torch.tensor(gradient)
        input_gradient = ours.backward(gradient)
        expected.backward(their_gradient)
        if not has_tokens:
            assert_close(input_gradient, their_x.grad, label)
        for key, parameter in theirs.named_parameters():
            assert_close(named[key].gradient, parameter.grad, f"{key} for {label}")
        assert np.array_equal(x, values)
        assert np.array_equal(gradient, their_gradient)

    for shape in refused:
        with pytest.raises(ModelError, match=r"got (an array of shape|inputs of shape|images of)"):
            make().forward(np.zeros(shape))


def test_layers_without_a_namesake_and_dropout_refuse_wrong_shapes() -> None:
    for layer, shape, message in [
        (nn.LastPosition(np), (3,), r"needs \(samples, at least 1 position, ...\)"),
        (nn.LastPosition(np), (3, 0, 2), "at least 1 position"),
        (nn.Residual([nn.Linear(np, 4, 1)]), (3, 4), r"turn the shape \(3, 4\) into \(3, 1\)"),
        (nn.Dropout(np, 0.5, seed=0, name="a"), (), r"needs \(samples, ...\)"),
        (nn.Embedding(np, 5, 3), (2,), "got tokens of float32, but needs integers"),
        (nn.MaxPool2d(np, 2), (3, 4, 4), r"for a single sample, pass x\[None\]"),
    ]:
        with pytest.raises(ModelError, match=message):
            layer.forward(np.zeros(shape, "float32"))


@pytest.mark.parametrize("width", [3, 4])
def test_an_embedding_of_float32_takes_small_integers(random: np.random.Generator, width: int) -> None:
    layer, tokens = nn.Embedding(np, 256, width), random.integers(250, 256, (5, 3), "uint8")
    gradient, expected = random.standard_normal((width, 3, 5), "float32").T, np.zeros((256, width), "float32")
    layer.forward(tokens)
    layer.backward(gradient)
    np.add.at(expected, tokens, gradient)
    np.testing.assert_array_equal(layer.weight.gradient, expected)


def check_loss(found: tuple, losses: torch.Tensor, outputs: torch.Tensor, label: str) -> None:
    """`losses` are those of all elements. The loss of a sample is their mean."""
    expected = losses.sum() / max(prod(losses.shape[1:]), 1)
    assert_close(np.float64(found[0]), expected, label)
    assert_close(found[1], torch.autograd.grad(expected, outputs)[0], label)


@pytest.mark.parametrize("scale", [1, 1e3])
def test_the_losses_of_real_targets(random: np.random.Generator, scale: float) -> None:
    for shape in ANY:
        outputs, targets = np.array(scale * random.standard_normal(shape)), np.array(random.random(shape))
        theirs = torch.tensor(outputs, requires_grad=True), torch.tensor(targets)
        squares = functional.mse_loss(*theirs, reduction="none")
        check_loss(nn.mean_squared_error(np, outputs, targets), squares, theirs[0], f"mse {shape}")
        for weights in None, np.array(3 * random.random(shape[-1:])):
            pos_weight = None if weights is None else torch.tensor(weights)
            losses = functional.binary_cross_entropy_with_logits(*theirs, reduction="none", pos_weight=pos_weight)
            found = nn.binary_cross_entropy(np, outputs, targets, weights)
            check_loss(found, losses, theirs[0], f"binary {shape}")
            assert found[2] == pytest.approx(((outputs > 0) == (targets > 0.5)).sum() / max(prod(shape[1:]), 1))


@pytest.mark.parametrize("scale", [1, 1e3])
@pytest.mark.parametrize("smoothing", [0, 0.2])
def test_cross_entropy(random: np.random.Generator, smoothing: float, scale: float) -> None:
    for shape in WIDTH_5:
        logits, targets = scale * random.standard_normal(shape), np.array(random.integers(-1, 5, shape[:-1]))
        theirs = torch.tensor(logits, requires_grad=True)
        for weights in None, 3 * random.random(5):
            losses = functional.cross_entropy(
                theirs.reshape(-1, 5),
                torch.tensor(targets).flatten(),
                None if weights is None else torch.tensor(weights),
                ignore_index=-1,
                reduction="none",
                label_smoothing=smoothing,
            )
            found = nn.cross_entropy(np, logits, targets.astype("int8"), smoothing, weights)
            check_loss(found, losses.reshape(targets.shape), theirs, str(shape))


def test_losses_refuse_what_they_would_misread() -> None:
    logits, labels = np.zeros((2, 5, 3)), np.zeros((2, 3), "int64")
    for loss, arguments, message in [
        (nn.cross_entropy, (logits, labels), "move the classes to the last axis"),
        (nn.cross_entropy, (logits[0], labels[0, :1]), r"targets of shape \(1,\)"),
        (nn.cross_entropy, (logits, logits), "one-hot targets with argmax"),
        (nn.cross_entropy, (logits[:, 0], labels[:, 0], 0.0, np.ones(4)), r"weights of shape \(4,\)"),
        (nn.binary_cross_entropy, (logits, logits[:1]), "and the targets"),
        (nn.binary_cross_entropy, (logits[0], logits[0], logits), "cannot be broadcast"),
        (nn.mean_squared_error, (logits, logits[..., :1]), "and the targets"),
    ]:
        with pytest.raises(ModelError, match=message):
            loss(np, *arguments)
