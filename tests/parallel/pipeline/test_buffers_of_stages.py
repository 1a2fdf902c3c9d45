"""Constant buffers in a module whose stages lie on several ranks."""

from copy import deepcopy

import pytest
import torch

import hpctrain


class Scaled(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 4, dtype=torch.float64)
        self.register_buffer("scale", torch.tensor(0.5))
        self.register_buffer("shift", torch.ones(4))

    def forward(self, x):
        return super().forward(x) * self.scale + self.shift


def squares(outputs, targets):
    return ((outputs - targets) ** 2).sum()


@pytest.mark.mpi(min_size=2)
def test_the_first_pass_does_not_read_those_of_other_stages(group):
    torch.manual_seed(0)
    whole, x = torch.nn.Sequential(*(Scaled() for _ in range(group.size))), torch.randn(8, 4, dtype=torch.float64)
    model = deepcopy(whole)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    hpctrain.distribute(model, optimizer, group=group, pipeline=group.size, micro_batches=4)
    assert hpctrain.forward_backward(model, squares, x, x) == pytest.approx(squares(whole(x), x).item() / 8, rel=1e-12)
    optimizer.step()
    hpctrain.close(model)
