"""Between the first and the last backward pass of a step, autograd adds gradients without hpctrain's hooks."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from types import FrameType
from typing import Any

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain import Group
from hpctrain.comm.solo import Solo

X, Y = torch.randn(2, 48, 4, dtype=torch.double, generator=torch.Generator().manual_seed(0))
SCHEDULES = ["gpipe", "1f1b", "interleaved_1f1b", "zero_bubble", "zb_v"]


def squares(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (outputs - targets).square().sum()


def layers(number: int) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(4, 4) for _ in range(number))).double()


def distribute(model: nn.Module, group: Group, **settings: Any) -> torch.optim.Optimizer:
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    hpctrain.distribute(model, optimizer, group=group, **settings)
    return optimizer


def assert_gradients_of_one_process(model: nn.Module, serial: nn.Module) -> None:
    serial.zero_grad()
    (squares(serial(X), Y) / len(X)).backward()
    for parameter, expected in zip(model.parameters(), serial.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad.clone(), expected.grad, rtol=1e-12, atol=1e-14)


def calls_of_hooks(group: Group, **settings: Any) -> dict[str, int]:
    """Count the calls that autograd makes for single parameters in the second step, and check its gradients."""
    model, calls = layers(2 * group.size), Counter[str]()
    optimizer = distribute(model, group, **settings)
    hpctrain.forward_backward(model, squares, X, Y)
    optimizer.zero_grad()

    def count(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and frame.f_code.co_name in ("before", "on_gradient"):
            calls[frame.f_code.co_name] += 1

    sys.setprofile(count)
    try:
        hpctrain.forward_backward(model, squares, X, Y)
    finally:
        sys.setprofile(None)
    assert_gradients_of_one_process(model, layers(2 * group.size))
    hpctrain.close(model)
    return dict(calls)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_calls_of_hooks_do_not_grow_with_the_micro_batches_of_a_pipeline(group: Group, schedule: str) -> None:
    few, many = (
        calls_of_hooks(group, pipeline=group.size, schedule=schedule, micro_batches=factor * group.size)
        for factor in (2, 4)
    )
    assert few["on_gradient"] > 0
    assert many == few


def accumulating(passes: int) -> dict[str, Any]:
    return {"accumulate_batches": passes, "read_gradients": False}


def test_accumulation_calls_the_hook_of_each_parameter_in_the_first_and_the_last_pass() -> None:
    assert calls_of_hooks(Group(Solo()), **accumulating(8)) == {"on_gradient": 2 * 4}


class WithRareLayer(nn.Module):
    """Only one sample, in the second of four micro-batches, uses `rare`."""

    def __init__(self) -> None:
        super().__init__()
        self.usual, self.rare = layers(2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        is_rare = x[:, :1] == X[15, 0]
        return self.usual(x) + is_rare * self.rare(x) if is_rare.any() else self.usual(x)


def test_a_parameter_may_get_its_only_gradient_in_a_middle_pass() -> None:
    model = WithRareLayer()
    optimizer = distribute(model, Group(Solo()), **accumulating(4))
    for _ in range(2):
        optimizer.zero_grad()
        hpctrain.forward_backward(model, squares, X, Y)
        assert_gradients_of_one_process(model, WithRareLayer())


def test_the_users_hooks_run_in_every_pass() -> None:
    model, calls = layers(2), []
    distribute(model, Group(Solo()), **accumulating(4))
    node = torch.autograd.graph.get_gradient_edge(model[0].weight).node
    model[0].weight.register_hook(lambda _: calls.append("tensor"))
    model[0].weight.register_post_accumulate_grad_hook(lambda _: calls.append("accumulated"))
    node.register_hook(lambda *_: calls.append("node"))
    hpctrain.forward_backward(model, squares, X, Y)
    assert calls == ["tensor", "accumulated", "node"] * 4


def raising_in_pass(number: int) -> Callable[[torch.Tensor], None]:
    passes = []

    def hook(_: torch.Tensor) -> None:
        passes.append(1)
        if len(passes) == number:
            raise MemoryError

    return hook


def test_a_middle_pass_that_raises_leaves_no_gradients_and_no_paused_hooks() -> None:
    model = layers(2)
    optimizer = distribute(model, Group(Solo()), **accumulating(4))
    model[0].weight.register_hook(raising_in_pass(2))
    with pytest.raises(MemoryError):
        hpctrain.forward_backward(model, squares, X, Y)
    assert all(parameter.grad is None for parameter in model.parameters())
    (squares(model(X), Y) / len(X)).backward()
    assert_gradients_of_one_process(model, layers(2))
    optimizer.zero_grad()
    hpctrain.forward_backward(model, squares, X, Y)
    assert_gradients_of_one_process(model, layers(2))
