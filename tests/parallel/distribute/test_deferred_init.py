"""Models of which no rank ever had all weights train as in one process."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

import hpctrain
from hpctrain import Group, ModelError, column, row
from hpctrain.torch_support.torch_part import unmarked
from hpctrain.torch_support.tracing import torch_init_recorder

summed = partial(cross_entropy, reduction="sum")
INPUTS, TARGETS = torch.from_numpy(np.random.default_rng(5).normal(size=(24, 6))), torch.arange(24) % 6


class Chain(torch.nn.Module):
    """The weights of the head are those of the first layer."""

    def __init__(self) -> None:
        super().__init__()
        self.first = torch.nn.Linear(6, 9)
        self.layers = torch.nn.ModuleList(torch.nn.Linear(9, 9) for _ in range(4))
        self.head = torch.nn.Linear(6, 9)
        self.head.weight = self.first.weight
        self.double().apply(self.draw)

    @staticmethod
    def draw(module: torch.nn.Module) -> None:
        if isinstance(module, torch.nn.Linear):
            torch.nn.init.trunc_normal_(module.weight, std=0.3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x)
        for layer in self.layers:
            x = layer(x).tanh()
        return x @ self.head.weight


def make(seed: int = 1) -> torch.nn.Module:
    torch.manual_seed(seed)
    return Chain()


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[float]:
    replica, replicas = hpctrain.replica(model)
    losses = []
    for _ in range(3):
        optimizer.zero_grad()
        losses.append(hpctrain.forward_backward(model, summed, INPUTS[replica::replicas], TARGETS[replica::replicas]))
        optimizer.step()
    return losses


@pytest.fixture(autouse=True)
def _all_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch_init_recorder, "SMALL_BYTES", 100)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("stages", "shard"), [(True, "none"), (False, "none"), (False, "parameters")])
def test_they_train_as_one_process(group: Group, apart: Group, stages: bool, shard: str) -> None:
    serial = make()
    begun = {name: its.clone() for name, its in serial.state_dict().items()}
    expected, optimizer = [], torch.optim.AdamW(serial.parameters(), lr=0.01)
    for _ in range(3):
        optimizer.zero_grad()
        loss = summed(serial(INPUTS), TARGETS) / len(INPUTS)
        loss.backward()
        optimizer.step()
        expected.append(loss.item())
    model: Any = hpctrain.deferred_init(make)
    assert all(its.is_meta for its in model.layers.parameters() if its.ndim > 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    asked: dict[str, Any] = {"pipeline": group.size, "example_inputs": (INPUTS[:2],)} if stages else {}
    if shard != "none":
        group, asked = apart, {"shard": shard, "bucket_bytes": 700}
    made, optimizer = hpctrain.distribute(model, optimizer, group=group, read_gradients=False, **asked)
    for name, its in made.state_dict().items():
        assert torch.equal(its, begun[name]), name
    np.testing.assert_allclose(train(made, optimizer), expected, rtol=1e-12)
    for name, its in made.state_dict().items():
        torch.testing.assert_close(its, serial.state_dict()[name], rtol=1e-10, atol=1e-12)


def make_layers() -> torch.nn.Module:
    torch.manual_seed(1)
    layers = (torch.nn.Linear(6, 40), torch.nn.Tanh(), torch.nn.Linear(40, 9), torch.nn.Linear(9, 6))
    return torch.nn.Sequential(*layers).double()


@pytest.mark.mpi(min_size=2)
def test_ranks_that_share_out_layers_have_parts_of_the_same_weights(group: Group) -> None:
    begun = make_layers().state_dict()
    model: Any = hpctrain.deferred_init(make_layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    size = next(its for its in (2, 3, 5, 7) if group.size % its == 0)
    placements = {"0": hpctrain.column(), "2": hpctrain.row()}
    options: dict[str, Any] = {"group": group, "tensor": size, "example_inputs": (INPUTS[:2],)}
    with pytest.raises(ModelError, match='"2" needs complete activations'):
        hpctrain.distribute(model, optimizer, placements={"0": hpctrain.column()}, **options)
    assert model[0].weight.is_meta
    hpctrain.distribute(model, optimizer, placements=placements, **options)
    assert len(unmarked(model[0].weight)) in (40 // size, 40 // size + 1)
    with hpctrain.consensus(model):
        torch.testing.assert_close(model.state_dict(), begun, rtol=0, atol=0)


@pytest.mark.mpi(min_size=4)
def test_of_layers_that_ranks_share_out_one_is_whole_at_a_time(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    """In stages too, of which a rank may not be able to hold one."""
    whole: list[int] = []
    give_memory = torch_init_recorder.Recorder.give_memory

    def note(recorder: torch_init_recorder.Recorder, weights: Sequence[torch.Tensor]) -> None:
        whole.append(sum(its.ndim > 1 for its in weights))
        give_memory(recorder, weights)

    model: Any = hpctrain.deferred_init(lambda: torch.nn.Sequential(make_layers(), make_layers()))
    monkeypatch.setattr(torch_init_recorder.Recorder, "give_memory", note)
    placements = {f"*.{name}": its for name, its in (("0", column()), ("2", row()), ("3", column(gather=True)))}
    options: dict[str, Any] = {"placements": placements, "example_inputs": (INPUTS[:2],), "group": group}
    made, _ = hpctrain.distribute(
        model, torch.optim.SGD(model.parameters()), pipeline=2, tensor=group.size // 2, **options
    )
    assert max(whole) == 1
    begun = make_layers().state_dict()
    with hpctrain.consensus(made):
        for name, its in made.state_dict().items():
            assert torch.equal(its, begun[name[2:]]), name


@pytest.mark.mpi(min_size=2)
def test_ranks_that_drew_other_weights_are_refused(group: Group) -> None:
    model = hpctrain.deferred_init(make, group.rank)
    with pytest.raises(ModelError, match=r"made of the random numbers .* Call torch.manual_seed\(0\) on all ranks"):
        hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, pipeline=group.size)


@pytest.mark.mpi(min_size=2)
def test_weights_that_one_rank_has_loaded_too_early_are_refused_by_all(group: Group) -> None:
    model: Any = hpctrain.deferred_init(make)
    if not group.rank:
        torch.nn.init.zeros_(model.layers[0].weight)
    with pytest.raises(ModelError, match=r"rank 0: weights of the model were changed after hpctrain.deferred_init"):
        hpctrain.distribute(model, torch.optim.SGD(model.parameters()), group=group, pipeline=group.size)


@pytest.mark.mpi(min_size=2)
def test_after_a_refusal_the_model_has_no_weights_that_are_not_its_own(group: Group) -> None:
    model: Any = hpctrain.deferred_init(make)
    optimizer = torch.optim.SGD(model.parameters())
    with pytest.raises(hpctrain.SettingsError, match=r"cut=\[9\]"):
        hpctrain.distribute(
            model, optimizer, group=group, pipeline=group.size, cut=[9] * 1, example_inputs=(INPUTS[:2],)
        )
    assert model.layers[0].weight.is_meta
