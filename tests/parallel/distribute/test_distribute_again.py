"""A second `distribute` after steps needs `close` before it."""

from __future__ import annotations

import pytest
import torch

import hpctrain
from hpctrain import Group


@pytest.mark.parametrize("gradient_sync", ["auto", "replicated"])
def test_a_second_phase_with_another_optimizer_equals_one_process(group: Group, gradient_sync: str) -> None:
    samples = torch.linspace(-1, 1, group.size * 6, dtype=torch.float64).reshape(-1, 3)
    model, alone = (torch.nn.Linear(3, 2, dtype=torch.float64) for _ in range(2))

    def train(module: torch.nn.Module, optimizer: torch.optim.Optimizer, inputs: torch.Tensor) -> None:
        for _ in range(2):
            optimizer.zero_grad()
            module(inputs).square().mean().backward()
            optimizer.step()

    first, second = torch.optim.SGD(model.parameters(), lr=0.1), torch.optim.Adam(model.parameters())
    hpctrain.distribute(model, first, group=group, gradient_sync=gradient_sync)
    alone.load_state_dict(model.state_dict())
    train(model, first, samples[group.rank :: group.size])
    with pytest.raises(hpctrain.ModelError, match=r"call hpctrain\.close\(model\) first"):
        hpctrain.distribute(model, second, group=group, gradient_sync=gradient_sync)
    hpctrain.close(model)
    hpctrain.distribute(model, second, group=group, gradient_sync=gradient_sync)
    train(model, second, samples[group.rank :: group.size])
    with pytest.raises(hpctrain.ModelError, match="was not passed to distribute"):
        first.step()
    train(alone, torch.optim.SGD(alone.parameters(), lr=0.1), samples)
    train(alone, torch.optim.Adam(alone.parameters()), samples)
    torch.testing.assert_close(model.state_dict(), alone.state_dict(), rtol=1e-10, atol=1e-12)
    hpctrain.close(model)
