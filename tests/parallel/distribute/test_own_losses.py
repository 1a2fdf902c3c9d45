"""What `forward_backward` takes as a loss function, and as its targets."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
from torch.nn.functional import cross_entropy, mse_loss

import hpctrain
from hpctrain import Group

summed = partial(cross_entropy, reduction="sum")


def make() -> torch.nn.Module:
    torch.manual_seed(1)
    return torch.nn.Sequential(*(torch.nn.Linear(6, 6) for _ in range(4))).double()


def on(group: Group, *, stages: bool) -> torch.nn.Module:
    """In as many stages as there are ranks, or whole on each."""
    model = make()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return hpctrain.distribute(model, optimizer, group=group, pipeline=group.size if stages else 1)[0]


def loss_of(model: torch.nn.Module, loss_fn: Any) -> float:
    number, count = hpctrain.replica(model)
    return hpctrain.forward_backward(
        model, loss_fn, torch.ones(9, 6).double()[number::count], (torch.arange(9) % 4)[number::count]
    )


class Loss:
    """Two that differ in what they keep alone."""

    def __init__(self, reduction: str) -> None:
        self.its = torch.nn.CrossEntropyLoss(reduction=reduction)

    def of(self, outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return self.its(outputs, targets)  # type: ignore[no-any-return]


def test_what_a_loss_object_keeps_is_looked_at(group: Group) -> None:
    model = on(group, stages=False)
    assert loss_of(model, Loss("sum").of) > 0
    with pytest.raises(hpctrain.ModelError, match="used twice"):
        loss_of(model, Loss("mean").of)


@pytest.mark.parametrize("num_targets", [1, 12])
def test_as_many_targets_as_inputs(group: Group, num_targets: int) -> None:
    """Of others a micro-batch would get some that are not its own."""
    model = on(group, stages=group.size > 1)
    targets = torch.zeros(num_targets, 6).double()
    with pytest.raises(hpctrain.ModelError, match=f"got 8 inputs and {num_targets} targets"):
        hpctrain.forward_backward(model, partial(mse_loss, reduction="sum"), torch.ones(8, 6).double(), targets)


@pytest.mark.parametrize("stages", [pytest.param(True, marks=pytest.mark.mpi(min_size=2)), False])
def test_several_losses(group: Group, stages: bool) -> None:
    """Each has its targets."""

    def both(outputs: torch.Tensor, targets: dict[str, torch.Tensor]) -> torch.Tensor:
        return summed(outputs, targets["class"]) + (outputs[:, 0] * targets["weight"]).sum()

    model = on(group, stages=stages)
    number, count = hpctrain.replica(model)
    inputs, classes, weights = torch.ones(9, 6).double(), torch.arange(9) % 4, torch.arange(9.0).double()
    targets = {"class": classes[number::count], "weight": weights[number::count]}
    expected = both(make()(inputs), {"class": classes, "weight": weights}).item() / 9
    assert hpctrain.forward_backward(model, both, inputs[number::count], targets) == pytest.approx(expected, rel=1e-12)
    with pytest.raises(hpctrain.ModelError, match="inputs and 1 targets"):
        hpctrain.forward_backward(model, both, inputs, {"class": classes, "weight": weights[:1]})


class Two(torch.nn.Linear):
    """Has two outputs, and a number."""

    def forward(self, input: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor, int]:  # type: ignore[override]
        return super().forward(input), input, 2


def test_a_model_of_several_outputs(group: Group) -> None:
    model = Two(4, 4)
    hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group)
    number, count = hpctrain.replica(model)
    inputs = torch.ones(8, 4)[number::count]
    loss = hpctrain.forward_backward(model, lambda its, _: (its[0] * 0 + its[1] * its[2]).sum(), inputs, inputs)
    assert loss == 8
