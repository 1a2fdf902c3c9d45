"""Weights that a training loop changes in place between steps: right as in one process, or refused by name."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from support.several_nodes import NodesOfOne

import hpctrain
from hpctrain import Group
from hpctrain.errors import ModelError
from hpctrain.job.settings import Model
from hpctrain.job.settings import Optimizer as OptimizerSettings
from hpctrain.models.build import build_nn
from hpctrain.optim.build import build_optimizer

Change = Callable[[torch.nn.Module], None]


def make_model() -> torch.nn.Module:
    """Weights of several pages, and a bucket of which some rank owns the middle."""
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(40, 70), torch.nn.Tanh(), torch.nn.Linear(70, 3)).double()


def train(model: torch.nn.Module, change: Change, group: Group | None = None, **settings: object) -> None:
    """Three steps, and after each a change; every rank has the same samples, so one process is the oracle."""
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-2)
    if group:
        hpctrain.distribute(model, optimizer, group=group, **settings)
    inputs = torch.linspace(-1, 1, 240, dtype=torch.float64).reshape(6, 40)
    for _ in range(3):
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
        with hpctrain.consensus(model) if settings.get("shard") == "parameters" else nullcontext():
            change(model)


def test_an_empty_parameter_may_be_alone_in_its_bucket(group: Group) -> None:
    ours, alone = make_model(), make_model()
    ours.marker = torch.nn.Parameter(torch.empty(0))  # of another dtype
    train(ours, lambda _: None, group)
    train(alone, lambda _: None)
    torch.testing.assert_close(ours[0].weight, alone[0].weight)


def decay(model: torch.nn.Module) -> None:
    for parameter in model.parameters():
        parameter.data.mul_(0.9)


def replace(model: torch.nn.Module) -> None:
    for parameter in model.parameters():
        parameter.data = parameter.data * 0.9


def clamp(model: torch.nn.Module) -> None:
    for parameter in model.parameters():
        parameter.data.clamp_(-0.05, 0.05)


@torch.no_grad()
def shrink_a_row(model: torch.nn.Module) -> None:
    model[0].weight[50] *= 0.5  # type: ignore[index]


CHANGES = [decay, replace, clamp, shrink_a_row]
SETTINGS = [
    {},
    {"gradient_sync": "replicated"},
    {"shard": "optimizer"},
    {"shard": "gradients", "read_gradients": False},
    {"shard": "parameters", "read_gradients": False},
    {"strategy": "central"},
    {"strategy": "parameter_server"},
]


@pytest.mark.many_cases
@pytest.mark.parametrize("settings", SETTINGS, ids=lambda its: "-".join(map(str, its.values())) or "default")
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_that_all_ranks_make_counts_once(nodes: Group, settings: dict[str, object], change: Change) -> None:
    alone, together = make_model(), make_model()
    train(alone, change)
    train(together, change, nodes, **settings)
    with hpctrain.consensus(together):
        for expected, found in zip(alone.parameters(), together.parameters(), strict=True):
            torch.testing.assert_close(found, expected, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("settings", [{}, {"shard": "optimizer"}], ids=["default", "sharded"])
def test_several_ranks_may_own_parts_of_a_page(
    nodes: Group, settings: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on a machine with pages of 64 KiB."""
    monkeypatch.setattr("hpctrain.parallel.data.weight_partition._GRAIN_BYTES", 256)
    for change in (decay, shrink_a_row):
        test_a_change_that_all_ranks_make_counts_once(nodes, settings, change)


def test_a_model_of_numpy_layers_may_be_changed_too(nodes: Group) -> None:
    kind = Model(kind="mlp", hidden=[70])
    alone, together = [build_nn(kind, np, input_shape=(40,), num_outputs=3, seed=0, dtype="float64") for _ in range(2)]
    for model, group in ((alone, None), (together, nodes)):
        optimizer = build_optimizer(OptimizerSettings(name="adam", lr=1e-2), model.named_parameters())
        if group:
            hpctrain.distribute(model, optimizer, group=group)
        for step in range(4):
            optimizer.zero_grad()
            outputs = model.forward(np.linspace(-1, 1, 240).reshape(6, 40))
            model.backward(outputs / outputs.size)
            optimizer.step()
            for _, parameter in model.named_parameters():
                if step % 2:
                    parameter.value *= 0.9
                else:
                    parameter.value = parameter.value * 0.9
    for (_, expected), (_, found) in zip(alone.named_parameters(), together.named_parameters(), strict=True):
        np.testing.assert_allclose(found.value, expected.value, rtol=1e-9, atol=1e-12)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("who", ["rank 0", "every rank"])
def test_a_change_that_ranks_make_differently_is_refused_everywhere(group: Group, who: str) -> None:
    def change(model: torch.nn.Module) -> None:
        if who == "every rank" or group.rank == 0:
            model[2].weight.data.mul_(0.9 + 0.01 * group.rank)  # type: ignore[index, union-attr, operator]

    how = "on rank 0 only" if who == "rank 0" else "differently on the ranks of this node"
    with pytest.raises(ModelError, match=f'"2.weight" were changed in place {how}'):
        train(make_model(), change, group)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("settings", [{}, {"gradient_sync": "replicated"}, {"shard": "optimizer"}], ids=str)
@pytest.mark.parametrize("who", ["rank 0", "every rank"])
def test_so_is_one_that_ranks_without_shared_memory_make(group: Group, who: str, settings: dict[str, object]) -> None:
    """They look at one parameter in each step."""
    apart = Group(NodesOfOne(group.comm))
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=apart, **settings)  # type: ignore[arg-type]

    def train() -> None:
        for _ in range(8):
            optimizer.zero_grad()
            model(torch.ones(2, 40, dtype=torch.float64)).sum().backward()
            optimizer.step()
            if who == "every rank" or group.rank == 0:
                model[2].weight.data.mul_(0.9 + 0.01 * group.rank)  # type: ignore[index, union-attr, operator]

    with pytest.raises(ModelError, match=r'^ranks have different weights "2\.weight"'):
        train()
    group.barrier()
    apart.close()


@pytest.mark.parametrize(
    "settings", [{"strategy": "hogwild"}, {"strategy": "parameter_server", "consistency": "asynchronous"}]
)
def test_a_change_that_a_strategy_cannot_count_once_is_refused(group: Group, settings: dict[str, object]) -> None:
    model = make_model()
    with pytest.raises(ModelError, match=r'the weights "2\.bias" were changed in place between steps'):
        train(model, decay, group, **settings)
    with hpctrain.consensus(model):
        pass


def test_servers_take_over_what_all_ranks_change_in_a_consensus(group: Group) -> None:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    hpctrain.distribute(model, optimizer, group=group, strategy="parameter_server", consistency="asynchronous")
    before = model[0].weight.detach().clone()  # type: ignore[index]
    for _ in range(2):
        model(torch.ones(2, 40, dtype=torch.float64)).sum().backward()
        optimizer.step()
        with hpctrain.consensus(model):
            decay(model)
    torch.testing.assert_close(model[0].weight.detach(), 0.81 * before)  # type: ignore[index]


def test_what_is_put_back_is_no_change(group: Group) -> None:
    """One rank evaluates with other weights; all perturb theirs, each as it likes, and undo it but for rounding."""

    def change(model: torch.nn.Module) -> None:
        if group.rank == 0:
            kept = model[0].weight.detach().clone()  # type: ignore[index]
            model[0].weight.data.zero_()  # type: ignore[index]
            model[0].weight.data.copy_(kept)  # type: ignore[index]
        noise = torch.full((3,), 0.1 * (group.rank + 1), dtype=torch.float64)
        model[2].bias.data.add_(noise).sub_(noise)  # type: ignore[index]

    model, undisturbed = make_model(), make_model()
    train(model, change, group)
    train(undisturbed, lambda _: None)
    for expected, found in zip(undisturbed.parameters(), model.parameters(), strict=True):
        torch.testing.assert_close(found, expected, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("settings", [{}, {"gradient_sync": "replicated"}], ids=["shared", "replicated"])
def test_weights_of_another_kind_are_refused(group: Group, settings: dict[str, object]) -> None:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=group, **settings)  # type: ignore[arg-type]
    model.float()
    with pytest.raises(ModelError, match=r'"0.weight" were float64 \(70, 40\) on cpu .* are float32 \(70, 40\)'):
        optimizer.step()


def test_weights_kept_in_more_bits_follow_their_rounded_copies(group: Group) -> None:
    model = make_model().float()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    hpctrain.distribute(model, optimizer, group=group, precision="bf16_mixed")
    expected = model[0].weight.detach().float() * 0.5  # type: ignore[index]
    model[0].weight.data.mul_(0.5)  # type: ignore[index]
    model(torch.ones(2, 40, dtype=torch.bfloat16)).sum().backward()
    optimizer.step()
    torch.testing.assert_close(model[0].weight.detach().float(), expected, rtol=0, atol=0)  # type: ignore[index]
