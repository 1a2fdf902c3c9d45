"""Work that a step does once, and not for each weight or each use."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

import hpctrain
from hpctrain import Group
from hpctrain.parallel import step_norm
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.torch_support import internals


def layers(widths: list[int]) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(*map(nn.Linear, widths, widths[1:])).double()


def backward(model: nn.Module) -> None:
    model.zero_grad()
    model(torch.ones(2, 4, dtype=torch.float64)).square().sum().backward()


@pytest.mark.parametrize(("widths", "num_copies"), [([4] * 21, 1), ([4, 256, 256, 4], 2)])
def test_gradients_are_copied_together_unless_they_are_large(
    group: Group, monkeypatch: pytest.MonkeyPatch, widths: list[int], num_copies: int
) -> None:
    model, serial, copies, copy = layers(widths), layers(widths), list[int](), internals.foreach_copy
    hpctrain.distribute(model, torch.optim.SGD(model.parameters(), 0.1), group=group, bucket_bytes=2**30)
    monkeypatch.setattr(internals, "foreach_copy", lambda *lists: copies.append(len(lists[0])) or copy(*lists))
    backward(model)
    backward(serial)
    assert len(copies) == num_copies
    assert sum(copies) == 2 * (len(widths) - 1)
    for parameter, expected in zip(model.parameters(), serial.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, expected.grad, rtol=1e-14, atol=0)


@pytest.mark.parametrize("serves_loop", [False, True])
def test_clipping_measures_again_only_if_a_loop_can_change_the_gradients(
    group: Group, monkeypatch: pytest.MonkeyPatch, serves_loop: bool
) -> None:
    model, serial, passes, measure = layers([4, 8, 4]), layers([4, 8, 4]), list[Any](), step_norm.local_norms
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    plan = Plan.build(group, model, optimizer)
    synchronizer = Synchronizer(plan, model, optimizer, read_gradients=False, clip_norm=0.01, warn=print)
    if serves_loop:
        synchronizer.serve_loop(model)
    monkeypatch.setattr(step_norm, "local_norms", lambda *arguments: passes.append(None) or measure(*arguments))
    backward(model)
    backward(serial)
    synchronizer.average()
    if serves_loop:
        for parameter in (*model.parameters(), *serial.parameters()):
            parameter.grad.mul_(3)
    optimizer.step()
    assert len(passes) == 1 + serves_loop
    expected = nn.utils.clip_grad_norm_(serial.parameters(), 0.01)
    assert synchronizer.gradient_norm == pytest.approx(float(expected), rel=1e-12)
    synchronizer.close()
