"""Other people's optimizers give the weights of one process on each mesh, also when resumed, or are refused."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from support import custom_optimizers as custom
from torch import nn

import hpctrain
from hpctrain.errors import InputError
from hpctrain.parallel.optimizers.modes import has_modes

pytestmark = [
    pytest.mark.slow,
    pytest.mark.mpi(min_size=2),
    pytest.mark.most_ranks(2),
    pytest.mark.filterwarnings("ignore:ranks do not share"),
]
INPUTS = torch.randn(8, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
MESHES = {
    "replicas": {},
    "optimizer": {"shard": "optimizer"},
    "parameters": {"shard": "parameters"},
    "central": {"strategy": "central"},
    "pipeline": {"pipeline": 2},
    "tensor": {"tensor": 2, "placements": {"1": hpctrain.column(), "3": hpctrain.row()}, "example_inputs": (INPUTS,)},
}
KINDS = [custom.SignMomentum, custom.Assigning, custom.Interpolating, custom.Derived]
LINE_SEARCH = partial(torch.optim.LBFGS, max_iter=3, line_search_fn="strong_wolfe")
assert_same = partial(torch.testing.assert_close, rtol=1e-9, atol=1e-10)


def create(kind, dtype=torch.float64):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 70), nn.Tanh(), nn.Linear(70, 4), nn.Linear(4, 4)).to(dtype)
    model[4].weight = model[0].weight
    return model, kind(model.parameters())


def losses(outputs, targets):
    return (outputs - targets).square().mean(1)


def plain_step(model, optimizer, inputs, run):
    if has_modes(optimizer):
        optimizer.train()
    optimizer.zero_grad()
    if run:
        hpctrain.forward_backward(model, losses, inputs, inputs)
    else:
        losses(model(inputs), inputs).mean().backward()
    optimizer.step()
    if has_modes(optimizer):
        optimizer.eval()


def closure_step(model, optimizer, inputs, run, *, style="local"):
    def closure():
        optimizer.zero_grad()
        mean = run.mean if run and style == "run.mean" else torch.mean
        loss = mean(losses(model(inputs), inputs))
        loss.backward()
        return loss

    if hasattr(optimizer, "first_step"):
        closure()
    if style == "two steps":
        optimizer.first_step()
        closure()
        optimizer.second_step()
    else:
        optimizer.step(closure)


def in_one_process(kind, step, num_steps):
    model, optimizer = create(kind)
    for _ in range(num_steps):
        step(model, optimizer, INPUTS, None)
    return model.state_dict()


def train(kind, step, group, folder, mesh, epochs):
    model, optimizer = create(kind)
    with hpctrain.Run("meshes", "run.curves=false", "run.progress=none", "run.count_flops=false", dir=folder) as run:
        hpctrain.distribute(model, optimizer, group=group, **MESHES[mesh])
        run.track(model=model, optimizer=optimizer)
        loader = run.loader(INPUTS, len(INPUTS), shuffle=False)
        for _ in run.epochs(epochs):
            for inputs in loader:
                step(model, optimizer, inputs, run)
                run.step()
    hpctrain.close(model)
    return model, optimizer


def check_with_resumes(kind, step, mesh, group, on_ranks, folder):
    """On the mesh, on one rank, on the mesh again, and after `close`."""
    train(kind, step, group, folder, mesh, 2)
    for part in on_ranks(1):
        train(kind, step, part.group, folder, "replicas", 3)
    model, optimizer = train(kind, step, group, folder, mesh, 5)
    assert_same(model.state_dict(), in_one_process(kind, step, 5))
    step(model, optimizer, INPUTS, None)
    assert_same(model.state_dict(), in_one_process(kind, step, 6))


@pytest.mark.parametrize("mesh", [*MESHES][1:])
@pytest.mark.parametrize("kind", KINDS)
def test_updates_of_single_elements(kind, mesh, group, on_ranks, folder):
    check_with_resumes(kind, plain_step, mesh, group, on_ranks, folder)


@pytest.mark.parametrize(
    ("kind", "style", "mesh"),
    [
        (LINE_SEARCH, "local", "replicas"),
        (LINE_SEARCH, "run.mean", "replicas"),
        (custom.SharpnessAware, "local", "replicas"),
        (custom.SharpnessAware, "two steps", "replicas"),
        (torch.optim.Adam, "run.mean", "parameters"),
    ],
)
def test_closures(kind, style, mesh, group, on_ranks, folder):
    check_with_resumes(kind, partial(closure_step, style=style), mesh, group, on_ranks, folder)


@pytest.mark.parametrize("mesh", ["replicas", "optimizer"])
@pytest.mark.parametrize("kind", [custom.Assigning, custom.Interpolating])
def test_master_weights(kind, mesh, group):
    """The gradient of a sum is exact in 16 bits."""
    results = []
    for is_distributed in (False, True):
        model, optimizer = create(kind, torch.float32)
        if is_distributed:
            hpctrain.distribute(model, optimizer, group=group, precision="bf16_mixed", **MESHES[mesh])
        for _ in range(3):
            if has_modes(optimizer):
                optimizer.train()
            optimizer.zero_grad()
            sum(p.sum() for p in model.parameters()).backward()
            optimizer.step()
            if has_modes(optimizer):
                optimizer.eval()
        results.append(hpctrain.state_dict(model, optimizer))
    torch.testing.assert_close(*results)


@pytest.mark.parametrize(
    ("kind", "mesh", "message"),
    [
        (custom.ClipsLarge, "pipeline", "ClipsLarge needs all of them .* clip_norm"),
        (custom.DecaysMatrices, "optimizer", "DecaysMatrices may not .* use shard=none"),
        (custom.EstimatesRate, "central", "EstimatesRate needs them on every rank .* strategy=all_reduce"),
        (custom.TrustRatio, "tensor", "TrustRatio may not .* AdamW"),
        (custom.SharpnessAware, "central", "SharpnessAware wraps SGD"),
        (LINE_SEARCH, "pipeline", r"LBFGS.step\(closure\) needs"),
        (LINE_SEARCH, "central", r"LBFGS.step\(closure\) needs"),
    ],
)
def test_refusals(kind, mesh, message, group):
    with pytest.raises(InputError, match=message):
        hpctrain.distribute(*create(kind), group=group, **MESHES[mesh])


@pytest.mark.parametrize("mesh", ["replicas", "pipeline"])
@pytest.mark.parametrize("kind", [custom.CountsInState, custom.CountsWithoutDicts])
def test_python_numbers_in_place_of_dicts(kind, mesh, group, on_ranks, folder):
    check_with_resumes(kind, plain_step, mesh, group, on_ranks, folder)


@pytest.mark.parametrize("options", [MESHES["pipeline"], MESHES["tensor"], {"shard": "gradients"}])
def test_clipping_an_enclosed_model_is_refused(options, group):
    model, _ = create(torch.optim.SGD)
    optimizer = custom.with_enclosed_model(model, lambda model: nn.utils.clip_grad_norm_(model.parameters(), 0.1))
    with pytest.raises(InputError, match="Enclosing"):
        hpctrain.distribute(model, optimizer, group=group, **options)


@pytest.mark.parametrize("how", [{"shard": "gradients"}, {"precision": "bf16_mixed"}], ids=str)
@pytest.mark.parametrize("is_attribute", [True, False])
def test_the_trial_of_an_optimizer_leaves_its_model_alone(group, how, is_attribute):
    model, average = torch.nn.Linear(8, 8), torch.nn.Linear(8, 8).requires_grad_(False)
    model.temperature = 1.0
    model.register_buffer("count", torch.tensor(0))
    before = average.weight.clone()

    class Annealing(torch.optim.SGD):
        def step(self, closure=None):
            own, other = (self.model, self.average) if is_attribute else (model, average)
            own.temperature *= 0.5
            own.count += 1
            other.weight.mul_(0.5)
            return super().step(closure)

    optimizer = Annealing(model.parameters(), 0.1)
    if is_attribute:
        optimizer.model, optimizer.average = model, average
    hpctrain.distribute(model, optimizer, group=group, **how)
    hpctrain.close(model)
    assert (model.temperature, int(model.count)) == (1.0, 0)
    assert torch.equal(average.weight, before)


def test_mixed_precision_makes_no_step_of_its_own(group):
    model, _ = create(torch.optim.SGD, torch.float32)
    calls = []
    optimizer = custom.with_enclosed_model(model, lambda model: calls.append(model.training))
    hpctrain.distribute(model, optimizer, group=group, precision="bf16_mixed")
    assert not calls
