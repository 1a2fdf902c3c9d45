"""Divided activations that a model keeps, where the habit matrix cannot try them."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain import Group

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.most_ranks(2)]

X = torch.linspace(-1, 1, 96, dtype=torch.float64).view(2, 2, 6, 4)


class Keeping(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.up, self.down = nn.Conv2d(2, 4, 3, padding=1).double(), nn.Conv2d(4, 2, 1).double()
        self.kept: list[torch.Tensor] = []
        self.logged: list[torch.Tensor] = []

    def forward(self, x: torch.Tensor, given: Any = None) -> torch.Tensor:
        hidden = self.up(x).tanh()
        (self.kept if given is None else given).append(hidden.detach())
        return self.down(hidden)


def distributed(group: Group, axis: str) -> Keeping:
    model, settings = Keeping(), {axis: 2}
    if axis == "tensor":
        settings["placements"] = {"up": hpctrain.column(), "down": hpctrain.row()}
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, example_inputs=(X,), **settings)
    assert model.kept == []  # the checks leave nothing
    return model


def test_rows_in_a_list_are_refused(group: Group) -> None:
    model = distributed(group, "domain")
    hpctrain.forward_backward(model, lambda outputs, _: outputs.square().sum(), X, X)
    with pytest.raises(hpctrain.ModelError, match=r'keeps in "kept", of which each rank has some rows'):
        model.kept[-1].mean()
    hpctrain.close(model)


def test_features_in_a_list_of_the_caller_are_refused(group: Group) -> None:
    model, given = distributed(group, "tensor"), []
    model(X, given)
    with pytest.raises(hpctrain.ModelError, match=r"got an activation in an argument, which each rank"):
        given[0].mean()
    hpctrain.close(model)


def test_a_hook_on_one_rank_may_fill_a_list_of_the_model(group: Group) -> None:
    model = distributed(group, "tensor")
    if group.rank == 0:
        model.up.register_forward_hook(lambda _, __, outputs: model.logged.append(outputs))
    model(X)
    expected = Keeping().up(X)
    torch.testing.assert_close(model.logged, [expected] * (group.rank == 0))
    torch.testing.assert_close(model.kept[0].clone(), expected.tanh())
    hpctrain.close(model)
