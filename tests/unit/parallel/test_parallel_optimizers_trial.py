"""The trial tells which divisions an optimizer allows, and leaves no trace."""

from __future__ import annotations

from copy import deepcopy
from functools import partial

import pytest
import torch
from support import custom_optimizers as custom

from hpctrain.parallel.optimizers.torch_trial import try_division

DIVISIONS = ["pipeline", "tensor", "shard"]


@pytest.mark.parametrize(
    ("kind", "allowed"),
    [
        (custom.SignMomentum, DIVISIONS),
        (custom.Assigning, DIVISIONS),
        (custom.Interpolating, DIVISIONS),
        (custom.Derived, DIVISIONS),
        (custom.DecaysMatrices, ["pipeline", "tensor"]),
        (partial(custom.TrustRatio, lr=0), ["pipeline"]),
        (torch.optim.Adafactor, ["pipeline"]),
        (custom.ClipsLarge, []),
    ],
)
def test_allowed_divisions(kind, allowed):
    optimizer = kind(torch.nn.Linear(5, 6).parameters())
    assert [division for division in DIVISIONS if try_division(optimizer, division) is None] == allowed


def test_random_updates_prove_nothing_and_leave_the_generator():
    optimizer = custom.Noisy(torch.nn.Linear(5, 6).parameters())
    before = torch.get_rng_state()
    assert try_division(optimizer, "pipeline") == ("its updates are random", False)
    assert torch.equal(torch.get_rng_state(), before)


def test_the_optimizer_is_only_read():
    model = torch.nn.Linear(3, 2).double()
    optimizer = custom.SignMomentum(model.parameters(), lr=1e-4)
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    model(torch.ones(3).double()).sum().backward()
    optimizer.step()
    calls = []
    optimizer.register_step_post_hook(lambda *_: calls.append("step"))
    before = deepcopy([model.state_dict(), optimizer.state_dict()])
    assert try_division(optimizer, "shard") is None
    torch.testing.assert_close([model.state_dict(), optimizer.state_dict()], before, rtol=0, atol=0)
    assert not calls
