from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest

from hpctrain.nn import torch_recurrent
from hpctrain.nn.recurrent import LSTM, RNN, Recurrent
from hpctrain.nn.reshape import ImageToSequence, LastPosition

LAYERS = {"rnn": (RNN, torch_recurrent.RNN), "lstm": (LSTM, torch_recurrent.LSTM)}


@pytest.mark.parametrize("kind", LAYERS)
@pytest.mark.parametrize("shape", [(3, 1, 2), (1, 5, 2), (4, 6, 2)])
def test_recurrent_layers_equal_torch(
    equals_torch: Callable[..., None], random: np.random.Generator, kind: str, shape: tuple[int, ...]
) -> None:
    ours, theirs = LAYERS[kind]
    equals_torch(ours(np, 2, 5, "float64"), theirs(2, 5, batch_first=True), random.standard_normal(shape))


@pytest.mark.parametrize("make", [RNN, LSTM])
def test_recurrent_layers_equal_finite_differences(
    equals_finite_differences: Callable[..., None], random: np.random.Generator, make: type[Recurrent]
) -> None:
    equals_finite_differences(make(np, 2, 3, "float64"), random.standard_normal((2, 4, 2)))


@pytest.mark.parametrize("make", [RNN, LSTM])
def test_large_numbers_do_not_overflow(make: type[Recurrent]) -> None:
    layer = make(np, 2, 3)
    for _, parameter in layer.named_parameters():
        parameter.value[...] = 1e4
    with np.errstate(all="raise"):
        output = layer.forward(np.full((1, 3, 2), -1e4, "float32"))
        layer.backward(output)
    assert np.isfinite(output).all()


def test_the_rows_of_an_image_and_what_is_at_the_end_equal_torch(
    equals_torch: Callable[..., None], random: np.random.Generator
) -> None:
    equals_torch(ImageToSequence(), torch_recurrent.ImageToSequence(), random.standard_normal((2, 3, 4, 5)))
    equals_torch(LastPosition(np), torch_recurrent.LastPosition(), random.standard_normal((2, 4, 3)))
