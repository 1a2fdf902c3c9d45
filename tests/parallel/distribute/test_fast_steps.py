"""Mixed precision on one copy of the weights for each node; fused updates; weights in channels_last."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from typing import Any

import pytest
import torch
from support.several_nodes import SeveralNodes
from torch import nn
from torch.testing import assert_close

import hpctrain
from hpctrain import Group
from hpctrain.parallel.registry import synchronizer_of


@pytest.fixture(params=[1, 2], ids=["one node", "two nodes"])
def nodes(group: Group, request: pytest.FixtureRequest) -> Iterator[Group]:
    placed = Group(SeveralNodes(group.comm, request.param))
    yield placed
    placed.close()


def make_model() -> nn.Module:
    """One layer is longer than a block of the sum on each of three ranks."""
    torch.manual_seed(0)
    layers = nn.Conv2d(3, 8, 3), nn.Tanh(), nn.Conv2d(8, 50, 3), nn.Flatten(), nn.Linear(200, 1001)
    return nn.Sequential(*layers).to(memory_format=torch.channels_last)


def backward(model: nn.Module, seed: int, dtype: torch.dtype = torch.float32) -> None:
    model.zero_grad()
    images = torch.randn(2, 3, 6, 6, generator=torch.Generator().manual_seed(seed))
    model(images.to(dtype)).float().square().sum().backward()


def mixed(group: Group, **settings: Any) -> tuple[nn.Module, torch.optim.Optimizer]:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    return hpctrain.distribute(model, optimizer, group=group, precision="bf16_mixed", **settings)


@pytest.mark.parametrize(
    "settings", [{}, {"read_gradients": False}, {"shard": "optimizer"}, {"shard": "gradients"}], ids=str
)
def test_a_step_is_that_of_one_process(nodes: Group, settings: dict[str, Any]) -> None:
    before, rounded = make_model().state_dict(), make_model().bfloat16()
    means = {name: torch.zeros_like(weights) for name, weights in before.items()}
    for rank in range(nodes.size):
        backward(rounded, rank, torch.bfloat16)
        for name, parameter in rounded.named_parameters():
            means[name] += parameter.grad.float() / nodes.size
    model, optimizer = mixed(nodes, **settings)
    assert type(synchronizer_of(model, "").plan.weight_sync).__name__.startswith("Node")
    backward(model, nodes.rank)
    norm = torch.cat([mean.flatten() for mean in means.values()]).norm().item()
    assert hpctrain.gradient_norm(model) == pytest.approx(norm, rel=1e-3)
    optimizer.step()
    after = hpctrain.state_dict(model, optimizer)["model"]
    assert_close({name: (before[name] - after[name]) / 1e-3 for name in before}, means, rtol=2**-8, atol=2e-5)
    for name, parameter in model.named_parameters():
        assert torch.equal(parameter, after[name].bfloat16())
        assert parameter.stride() == before[name].stride()


def test_changes_of_shared_master_weights_count_once(nodes: Group) -> None:
    expected, (model, optimizer) = make_model().state_dict(), mixed(nodes)
    model.state_dict()["4.weight"].mul_(1.0001)
    expected["4.weight"].mul_(1.0001)
    model[2].weight.data.mul_(2)
    expected["2.weight"] = 2 * expected["2.weight"].bfloat16().float()
    if nodes.rank == 0:  # alone, as a loop that saves
        assert_close(deepcopy(model.state_dict()), expected, rtol=0, atol=0)
    optimizer.step()
    assert_close(deepcopy(model.state_dict()), expected, rtol=0, atol=0)
    backward(model, nodes.rank)
    optimizer.step()
    moved = {name: expected[name].add(weights.grad.float(), alpha=-1e-3) for name, weights in model.named_parameters()}
    assert_close(deepcopy(model.state_dict()), moved, rtol=0, atol=3e-8)


@pytest.mark.mpi(min_size=2)
def test_a_small_change_on_one_rank_is_refused(group: Group) -> None:
    model, optimizer = mixed(group)
    if group.rank == 0:
        model[4].weight.data.mul_(0.997)
    with pytest.raises(hpctrain.ModelError, match=r'"4.weight" were changed in place on rank 0 only'):
        optimizer.step()


@pytest.mark.mpi(min_size=2)
def test_gradients_travel_between_nodes_in_16_bits(group: Group) -> None:
    nodes, sent, gradients = Group(SeveralNodes(group.comm, 2)), [], []
    for compression in ("none", "bf16"):
        model, _ = mixed(nodes, compression=compression)
        before = nodes.traffic.bytes_sent
        backward(model, nodes.rank)
        sent.append(sum(group.comm.gather_objects(nodes.traffic.bytes_sent - before)))
        gradients.append(model[4].weight.grad.float())
    assert sent[1] == pytest.approx(sent[0] / 2, rel=0.01)
    assert (gradients[1] - gradients[0]).norm() < 2**-8 * gradients[0].norm()
    nodes.close()


@pytest.mark.parametrize("gradient_sync", ["auto", "replicated"])
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("AdamW", {}),
        ("Adagrad", {}),
        ("SGD", {"momentum": 0.9}),
        ("Adam", {"amsgrad": True}),
        ("Adam", {"fused": False}),
        ("Adam", {"foreach": True}),
    ],
    ids=str,
)
def test_updates_are_fused_unless_the_user_chose(
    group: Group, monkeypatch: pytest.MonkeyPatch, gradient_sync: str, kind: str, options: dict[str, Any]
) -> None:
    name, calls = f"_fused_{kind.lower()}_", []
    kernel = getattr(torch, name)
    monkeypatch.setattr(torch, name, lambda *args, **kwargs: calls.append(kernel(*args, **kwargs)))
    models = serial, model = make_model().double().to(memory_format=torch.contiguous_format), make_model().double()
    optimizers = [getattr(torch.optim, kind)(one.parameters(), weight_decay=0.1, **options) for one in models]
    hpctrain.distribute(model, optimizers[1], group=group, gradient_sync=gradient_sync)
    for step in range(4):
        if step == 3:  # its moments have other strides than the weights
            optimizers[1].load_state_dict(deepcopy(optimizers[0].state_dict()))
        for one, optimizer in zip(models, optimizers, strict=True):
            backward(one, step, torch.float64)
            if step == 0:
                one[4].zero_grad()  # its state begins later
            optimizer.step()
        expected, found = (optimizer.state_dict() for optimizer in optimizers)
        assert found["param_groups"] == expected["param_groups"]
        assert_close((found["state"], model.state_dict()), (expected["state"], serial.state_dict()))
    assert bool(calls) == options.keys().isdisjoint({"fused", "foreach"})


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("axis", ["domain", "pipeline", "tensor"])
def test_weights_in_channels_last_train_on_each_axis(group: Group, axis: str) -> None:
    torch.manual_seed(0)
    serial = nn.Sequential(*(nn.Conv2d(4, 4, 3, padding=1) for _ in range(4))).to(memory_format=torch.channels_last)
    model, x = deepcopy(serial), torch.randn(8, 4, 8, 8)
    optimizer, plain = (torch.optim.SGD(one.parameters(), 0.1, 0.9) for one in (model, serial))
    placements = {"1": hpctrain.column(), "2": hpctrain.row()} if axis == "tensor" else None
    hpctrain.distribute(
        model, optimizer, group=group, example_inputs=(x[:2],), placements=placements, **{axis: group.size}
    )
    hpctrain.forward_backward(model, lambda outputs, targets: (outputs - targets).square().flatten(1).mean(1), x, x)
    optimizer.step()
    (serial(x) - x).square().mean().backward()
    plain.step()
    assert_close(hpctrain.state_dict(model, optimizer)["model"], serial.state_dict())


@pytest.mark.parametrize("chosen", [{}, {"MALLOC_TRIM_THRESHOLD_": "0"}, {"GLIBC_TUNABLES": "glibc.malloc.mmap_max=9"}])
def test_freed_memory_is_kept_unless_the_user_chose(
    group: Group, monkeypatch: pytest.MonkeyPatch, chosen: dict[str, str]
) -> None:
    calls = []
    monkeypatch.setattr("hpctrain.parallel.distribute.keep_freed_memory", lambda: calls.append(True))
    for name, value in chosen.items():
        monkeypatch.setenv(name, value)
    mixed(group)
    assert bool(calls) == (not chosen)
