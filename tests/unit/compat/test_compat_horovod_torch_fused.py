"""Fused kernels give what the optimizer gives without them, and are left out where they would not."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from hpctrain.compat.horovod.torch_fused import fused

KINDS: dict[str, Callable[..., Any]] = {
    "sgd": torch.optim.SGD,
    "momentum": lambda its: torch.optim.SGD(its, lr=0.1, momentum=0.9, weight_decay=0.1, nesterov=True),
    "adam": lambda its: torch.optim.Adam(its, weight_decay=0.1, amsgrad=True),
    "adamw": torch.optim.AdamW,
}


def parameters() -> list[torch.nn.Parameter]:
    torch.manual_seed(0)
    return [torch.nn.Parameter(torch.randn(shape, dtype=torch.float64)) for shape in ((3, 4), (5,), (2, 2), ())]


@pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)
def test_steps_are_the_same(make: Callable[..., Any]) -> None:
    """Also where gradients are strided, or come later than others."""
    ours, theirs = parameters(), parameters()
    optimizer, expected = make(ours), make(theirs)
    used = []
    for step in range(5):
        for its in (ours, theirs):
            torch.manual_seed(step)
            for parameter in its[: 2 + step]:
                parameter.grad = torch.randn_like(parameter)
            if step == 4:
                its[0].grad = torch.randn(4, 3, dtype=torch.float64).t()
        with fused(optimizer, type(optimizer)):
            used.append(optimizer.param_groups[0]["fused"])
            optimizer.step()
        expected.step()
        for weight, other in zip(ours, theirs, strict=True):
            torch.testing.assert_close(weight, other, rtol=1e-12, atol=1e-14)
    late = True if make is torch.optim.SGD else None  # it has no state of which some parameters have none
    assert used == [True, late, late, True, None]
    assert optimizer.param_groups[0]["fused"] is None


def test_what_a_script_has_chosen() -> None:
    its = parameters()
    for parameter in its:
        parameter.grad = torch.ones_like(parameter)
    for options in ({"foreach": True}, {"fused": False}, {"lr": torch.tensor(0.1)}):
        optimizer = torch.optim.SGD(its, **options)
        with fused(optimizer, torch.optim.SGD):
            assert not optimizer.param_groups[0]["fused"]
    optimizer = torch.optim.RMSprop(its)
    with fused(optimizer, torch.optim.RMSprop):
        optimizer.step()
