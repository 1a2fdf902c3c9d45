"""The trial tells which divisions an optimizer allows, and leaves no trace."""

from __future__ import annotations

from copy import deepcopy
from functools import partial

import pytest
import torch
from support import custom_optimizers as custom

from hpctrain.parallel.optimizers.divisions import warn_of_model_use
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
        (custom.Projects, ["pipeline"]),
        (custom.CountsInState, ["pipeline"]),
        (custom.CountsWithoutDicts, ["pipeline"]),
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


def clip(model):
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)


def look_at_norm(model):
    torch.nn.utils.get_total_norm([p.grad for p in model.parameters() if p.grad is not None])


def add_to_gradients(model):
    for p in model.parameters():
        if p.grad is not None:
            p.grad.add_(p, alpha=0.1)


def shrink(model):
    for p in model.parameters():
        p.mul_(0.9)


def prune(model):
    model.weight.mul_(torch.eye(6, 5))
    model.bias.mul_(torch.arange(6) > 2)


@pytest.mark.parametrize(
    ("habit", "allowed"),
    [
        (clip, []),
        (look_at_norm, ["pipeline", "tensor", "sharded gradients"]),
        (add_to_gradients, ["pipeline", "tensor"]),
        (shrink, ["pipeline", "tensor", "sharded gradients"]),
    ],
)
def test_a_step_that_works_on_an_enclosed_model(habit, allowed):
    optimizer = custom.with_enclosed_model(torch.nn.Linear(5, 6), habit)
    found = [division for division in ("pipeline", "tensor") if try_division(optimizer, division) is None]
    if try_division(optimizer, "shard", shards_gradients=True) is None:
        found.append("sharded gradients")
    assert found == allowed


@pytest.mark.parametrize(
    ("habit", "warns"), [(clip, True), (add_to_gradients, True), (prune, True), (lambda model: model.training, False)]
)
def test_mixed_precision_warns_without_a_step(habit, warns):
    calls, warnings, model = [], [], torch.nn.Linear(5, 6)
    optimizer = custom.with_enclosed_model(model, lambda model: calls.append(habit(model)))
    warn_of_model_use(model, optimizer, warnings.append)
    assert (len(warnings), calls) == (warns, [])


@pytest.mark.parametrize("division", DIVISIONS)
def test_a_step_that_leaves_the_parameters_of_the_model_alone_gets_no_further_trial(division):
    calls = []
    optimizer = custom.with_enclosed_model(torch.nn.Linear(5, 6), lambda model: calls.append(model.training))
    assert try_division(optimizer, division, shards_gradients=division == "shard") is None
    assert len(calls) == 12 * (4 if division == "shard" else 3)  # the whole, and each kind of rank


@pytest.mark.parametrize("habit", [look_at_norm, lambda model: model.training])
def test_a_warm_up_in_a_closure_is_noticed(habit):
    model, calls = torch.nn.Linear(5, 6), []

    class WarmUp(torch.optim.SGD):
        def step(self):
            calls.append(habit(model))
            self.param_groups[0]["lr"] = 0.1 * min(1, len(calls) / 20)
            super().step()

    assert try_division(WarmUp(model.parameters()), "tensor") is not None


@pytest.mark.parametrize("habit", [shrink, prune])
def test_an_enclosed_model_is_not_changed(habit):
    model = torch.nn.Linear(5, 6)
    before = deepcopy(model.state_dict())
    assert [try_division(custom.with_enclosed_model(model, habit), division) for division in DIVISIONS] == [None] * 3
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
