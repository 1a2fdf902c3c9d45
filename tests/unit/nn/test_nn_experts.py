from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
import torch

from hpctrain.nn.experts import BALANCE, Experts
from hpctrain.nn.torch_experts import Experts as TorchExperts


def layer(capacity: float = 1.25) -> Experts:
    """Three experts for vectors of 4 numbers, with random weights."""
    random, made = np.random.default_rng(2), Experts(np, 4, 3, capacity, "float64")
    for _, parameter in made.named_parameters():
        parameter.value[...] = random.standard_normal(parameter.value.shape)
    return made


@pytest.mark.parametrize("capacity", [1.0, 3.0])
@pytest.mark.parametrize("scale", [0.0, 5.0])
def test_experts_equal_torch(
    equals_torch: Callable[..., None], random: np.random.Generator, capacity: float, scale: float
) -> None:
    ours, theirs = Experts(np, 4, 3, capacity, "float64"), TorchExperts(4, 3, capacity, torch.float64)
    ours.loss_scale = theirs.loss_scale = scale
    equals_torch(ours, theirs, random.standard_normal((5, 7, 4)))
    assert ours.dropped == pytest.approx(float(theirs.dropped))
    assert (ours.dropped > 0) == (capacity == 1)


def test_experts_equal_finite_differences(
    equals_finite_differences: Callable[..., None], random: np.random.Generator
) -> None:
    equals_finite_differences(Experts(np, 2, 2, 1.0, "float64"), random.standard_normal((2, 4, 2)))


def test_each_token_takes_its_best_expert(random: np.random.Generator) -> None:
    """Computed one by one; the last tokens of a sample find no place."""
    experts, x = layer(1.0), random.standard_normal((2, 6, 4))
    router, expansion, expansion_bias, projection, projection_bias = (p.value for _, p in experts.named_parameters())
    expected, dropped = np.zeros_like(x), 0
    for sample in range(2):
        taken = [0, 0, 0]
        for position, token in enumerate(x[sample]):
            scores = np.exp(router @ token)
            its = int(scores.argmax())
            taken[its] += 1
            if taken[its] > 2:
                dropped += 1
                continue
            hidden = torch.nn.functional.gelu(
                torch.from_numpy(expansion[its] @ token + expansion_bias[its]), approximate="tanh"
            )
            answer = projection[its] @ hidden.numpy() + projection_bias[its]
            expected[sample, position] = scores[its] / scores.sum() * answer
    np.testing.assert_allclose(experts.forward(x), expected, rtol=1e-12, atol=1e-12)
    assert dropped > 0
    assert experts.dropped == pytest.approx(dropped / 6)


def test_the_balance_is_part_of_the_loss(random: np.random.Generator) -> None:
    """Its gradient by the router, where nothing else has one."""
    experts, x = layer(), random.standard_normal((2, 6, 4))
    experts.loss_scale = 2.0
    router = experts.named_parameters()[0][1]

    def balance() -> float:
        scores = np.exp(x @ router.value.T)
        shares = np.eye(3)[scores.argmax(-1)].mean(1)
        means = (scores / scores.sum(-1, keepdims=True)).mean(1)
        return BALANCE * 3 * float((shares * means).sum())

    experts.backward(0 * experts.forward(x))
    router.value[1, 2] += 1e-6
    above = balance()
    router.value[1, 2] -= 2e-6
    assert router.gradient[1, 2] == pytest.approx(2 * (above - balance()) / 2e-6, rel=1e-5)


def test_no_two_tokens_have_one_place_in_16_bits() -> None:
    """bfloat16 has no 257. Each token by itself takes the same expert, in the first place."""
    torch.manual_seed(0)
    experts = TorchExperts(8, 2, 2.0, torch.bfloat16)
    for parameter in experts.parameters():
        torch.nn.init.normal_(parameter)
    tokens = torch.randn(1, 700, 8).bfloat16()
    with torch.no_grad():
        together, alone = experts(tokens)[0], experts(tokens.transpose(0, 1))[:, 0]
    torch.testing.assert_close(together, alone, rtol=0.05, atol=0.05)
