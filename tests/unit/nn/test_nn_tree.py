from __future__ import annotations

from collections.abc import Callable

import cupy
import numpy as np
import torch

from hpctrain.nn.module import Module
from hpctrain.nn.torch_tree import TreeLSTM as TorchTreeLSTM
from hpctrain.nn.tree import TreeLSTM

# Parents by position, and kinds: a tree of three levels, a chain, and a root alone.
TREES = np.zeros((3, 6, 2), "int64")
TREES[0] = [[1, 0], [2, 0], [3, 1], [3, 1], [1, 0], [2, 4]]
TREES[1, :4] = [[4, 0], [1, 0], [2, 1], [3, 2]]
TREES[2, 0] = [2, 0]


def random_layer() -> TreeLSTM:
    random, layer = np.random.default_rng(1), TreeLSTM(np, 5, 3, "float64")
    for _, parameter in layer.named_parameters():
        parameter.value[...] = random.standard_normal(parameter.value.shape)
    return layer


def sigmoid(x: np.ndarray) -> np.ndarray:
    return 1 / (1 + np.exp(-x))


def test_each_node_is_what_the_paper_says() -> None:
    """By recursion, tree by tree and node by node."""
    layer = random_layer()
    of_kind, of_hidden = (parameter.value for _, parameter in layer.named_parameters())

    def compute(tree: np.ndarray, node: int) -> tuple[np.ndarray, np.ndarray]:
        below = [child for child in range(node + 1, 6) if tree[child, 0] and tree[child, 1] == node]
        children = [compute(tree, child) for child in below]
        enter, leave, candidate, keep = of_kind[:, tree[node, 0]].reshape(4, 3)
        u_enter, u_leave, u_candidate, u_keep = of_hidden.reshape(4, 3, 3)
        added = sum((hidden for hidden, _ in children), np.zeros(3))
        state = sigmoid(enter + u_enter @ added) * np.tanh(candidate + u_candidate @ added)
        state = state + sum(sigmoid(keep + u_keep @ hidden) * its for hidden, its in children)
        return sigmoid(leave + u_leave @ added) * np.tanh(state), state

    np.testing.assert_allclose(layer.forward(TREES), [compute(tree, 0)[0] for tree in TREES], rtol=1e-12)


def test_gradients_equal_torch_and_no_samples_pass(random: np.random.Generator) -> None:
    ours, theirs = random_layer(), TorchTreeLSTM(5, 3, torch.float64)
    for (_, parameter), their_parameter in zip(ours.named_parameters(), theirs.parameters(), strict=True):
        their_parameter.data = torch.from_numpy(parameter.value.copy())
    gradient = random.standard_normal((3, 3))
    output, their_output = ours.forward(TREES), theirs(torch.from_numpy(TREES))
    np.testing.assert_allclose(output, their_output.detach().numpy(), rtol=1e-12)
    their_output.backward(torch.from_numpy(gradient))
    assert ours.backward(gradient) is None
    for (name, parameter), their_parameter in zip(ours.named_parameters(), theirs.parameters(), strict=True):
        np.testing.assert_allclose(parameter.gradient, their_parameter.grad.numpy(), rtol=1e-10, err_msg=name)
    assert ours.forward(TREES[:0]).shape == theirs(torch.from_numpy(TREES[:0])).shape == (0, 3)


def test_weights_equal_finite_differences(random: np.random.Generator) -> None:
    layer, weights = random_layer(), random.standard_normal((3, 3))
    layer.forward(TREES)
    layer.backward(weights)
    for _, parameter in layer.named_parameters():
        for index in np.ndindex(parameter.value.shape):
            kept = parameter.value[index]
            sums = []
            for step in (1e-5, -1e-5):
                parameter.value[index] = kept + step
                sums.append((layer.forward(TREES) * weights).sum())
            parameter.value[index] = kept
            np.testing.assert_allclose(parameter.gradient[index], (sums[0] - sums[1]) / 2e-5, rtol=1e-6, atol=1e-8)


def test_cupy_computes_the_same() -> None:
    def passes(xp: object, to_numpy: Callable[[object], np.ndarray]) -> list[np.ndarray]:
        layer: Module = TreeLSTM(xp, 5, 3, "float64")
        for (_, parameter), (_, other) in zip(layer.named_parameters(), random_layer().named_parameters(), strict=True):
            parameter.value[...] = xp.asarray(other.value)
        output = layer.forward(xp.asarray(TREES))
        layer.backward(output)
        return [to_numpy(its) for its in (output, *(parameter.gradient for _, parameter in layer.named_parameters()))]

    for found, expected in zip(passes(cupy, lambda its: its.get()), passes(np, np.asarray), strict=True):
        np.testing.assert_array_equal(found, expected)
