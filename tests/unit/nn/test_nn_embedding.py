from __future__ import annotations

import tracemalloc
from collections.abc import Callable

import numpy as np
import pytest
import torch

from hpctrain.errors import ModelError
from hpctrain.layout.parts import Part
from hpctrain.nn.embedding import Embedding, Positions, SplitEmbedding
from hpctrain.nn.tensor_axis import TensorAxis
from hpctrain.nn.torch_transformer import Positions as TorchPositions


@pytest.mark.parametrize("shape", [(0, 4), (1, 1), (3, 50)])
def test_an_embedding_equals_torch(random: np.random.Generator, shape: tuple[int, int]) -> None:
    ours, theirs = Embedding(np, 7, 5, "float64"), torch.nn.Embedding(7, 5, dtype=torch.float64)
    ours.weight.value[...] = theirs.weight.detach().numpy()
    tokens, gradient = random.integers(0, 7, shape), random.standard_normal((*shape, 5))
    output, their_output = ours.forward(tokens), theirs(torch.from_numpy(tokens))
    np.testing.assert_array_equal(output, their_output.detach().numpy())
    their_output.backward(torch.from_numpy(gradient))
    for passes in (1, 2):
        assert ours.backward(gradient) is None, "tokens have no gradient"
        assert theirs.weight.grad is not None
        np.testing.assert_allclose(ours.weight.gradient, passes * theirs.weight.grad.numpy(), rtol=1e-12, atol=1e-12)


def test_float32_stays_float32() -> None:
    layer = Embedding(np, 7, 5)
    layer.backward(layer.forward(np.zeros((2, 3), "int64")))
    assert layer.weight.gradient.dtype == "float32"


@pytest.mark.parametrize("shape", [(0, 4, 3), (2, 4, 3), (2, 3, 3)])
def test_positions_equal_torch(
    equals_torch: Callable[..., None], random: np.random.Generator, shape: tuple[int, ...]
) -> None:
    x = random.standard_normal(shape)
    equals_torch(Positions(np, 4, 3, "float64"), TorchPositions(4, 3, torch.float64), x)


def test_positions_equal_finite_differences(
    equals_finite_differences: Callable[..., None], random: np.random.Generator
) -> None:
    equals_finite_differences(Positions(np, 4, 2, "float64"), random.standard_normal((3, 3, 2)))


@pytest.mark.parametrize("token", [-1, 7])
def test_a_token_that_is_none_is_refused(token: int) -> None:
    for layer in Embedding(np, 7, 5), SplitEmbedding(np, TensorAxis(), Part.of(7, 2, 0), 5):
        with pytest.raises(ModelError, match=f"0 to 6 got {token}"):
            layer.forward(np.array([[3, token]]))


def test_the_backward_pass_needs_less_memory_than_the_table(random: np.random.Generator) -> None:
    layer, tokens = Embedding(np, 30_000, 32), random.integers(30_000, size=(32, 64))
    gradient = np.ones_like(layer.forward(tokens))
    tracemalloc.start()
    layer.backward(gradient)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < layer.weight.value.nbytes / 4
    np.testing.assert_array_equal(layer.weight.gradient[:, -1], np.bincount(tokens.ravel(), minlength=30_000))
