"""Ranks with different numbers of batches: each step is by the mean over those that have one, on every rank."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from support.small_job import global_batch, loss_of, make_model

import hpctrain
from hpctrain import Group
from hpctrain.errors import ModelError
from hpctrain.nn.linear import Linear
from hpctrain.nn.loss import cross_entropy
from hpctrain.nn.sequential import Sequential
from hpctrain.optim.adam import Adam

STRATEGIES: dict[str, dict[str, Any]] = {
    "node_shared": {},
    "replicated": {"gradient_sync": "replicated"},
    "sharded": {"shard": "optimizer"},
    "central": {"strategy": "central"},
    "servers": {"strategy": "parameter_server"},
    "unread": {"read_gradients": False, "clip_norm": 0.1},
    "unread, replicated": {"read_gradients": False, "clip_norm": 0.1, "gradient_sync": "replicated"},
}


def num_batches(rank: int) -> int:
    """Rank 0 has none, and the others run out one after the other."""
    return 2 * rank


def rate(step: int) -> float:
    return 0.01 / (1 + step)


def clip(model: torch.nn.Module) -> None:
    """As `distribute(clip_norm=0.1)` does."""
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)


def serial_weights(size: int) -> list[torch.Tensor]:
    """The oracle: in each step the mean over the batches that there are, clipped."""
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters())
    for step in range(num_batches(size - 1)):
        present = [rank for rank in range(size) if step < num_batches(rank)]
        optimizer.zero_grad()
        for rank in present:
            (loss_of(model, *global_batch(100 * rank + step)) / len(present)).backward()
        clip(model)
        optimizer.param_groups[0]["lr"] = rate(step)
        optimizer.step()
    return [parameter.detach().clone() for parameter in model.parameters()]


@pytest.mark.parametrize("strategy", STRATEGIES.values(), ids=STRATEGIES)
def test_steps_are_by_the_mean_over_ranks_with_a_batch(nodes: Group, strategy: dict[str, Any]) -> None:
    """Ranks that have left the loop do not clip, and do not set the rate: they follow those that do."""
    model = make_model(seed=nodes.rank)
    optimizer = torch.optim.Adam(model.parameters())
    hpctrain.distribute(model, optimizer, group=nodes, **strategy)
    with hpctrain.uneven(model):
        for step in range(num_batches(nodes.rank)):
            optimizer.zero_grad()
            loss_of(model, *global_batch(100 * nodes.rank + step)).backward()
            if "clip_norm" not in strategy:
                clip(model)
            optimizer.param_groups[0]["lr"] = rate(step)
            optimizer.step()
    for parameter, serial in zip(model.parameters(), serial_weights(nodes.size), strict=True):
        torch.testing.assert_close(parameter.detach(), serial, rtol=1e-9, atol=1e-11)
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    assert len(set(nodes.comm.gather_objects(weights))) == 1
    optimizer.zero_grad()
    loss_of(model, *global_batch(0)).backward()  # afterwards ranks make their steps as ever
    optimizer.step()


@pytest.mark.parametrize(
    "strategy",
    [
        {"strategy": "hogwild"},
        {"strategy": "parameter_server", "consistency": "asynchronous"},
        {"strategy": "parameter_server", "consistency": "bounded", "max_staleness": 1},
    ],
)
def test_ranks_at_their_own_pace_need_no_context(group: Group, strategy: dict[str, Any]) -> None:
    """Nobody waits for a rank that has come to the consensus at the end."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=group, **strategy)
    for step in range(num_batches(group.rank) + 1):
        optimizer.zero_grad()
        loss_of(model, *global_batch(step)).backward()
        optimizer.step()
    with hpctrain.consensus(model):
        weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
        assert len(set(group.comm.gather_objects(weights))) == 1


def test_a_rank_without_batches_waits_for_each_step_anew(group: Group) -> None:
    """Else the stall watch would take a long training for a stall."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=group)
    before = len(group.calls.recorder.log().records) and group.calls.recorder.log().records[-1].index
    with hpctrain.uneven(model):
        for step in range(num_batches(group.rank)):
            loss_of(model, *global_batch(step)).backward()
            optimizer.step()
    records = [its for its in group.calls.recorder.log().records if its.index > before and its.name == "uneven()"]
    assert [its.number for its in records] == [*range(num_batches(group.rank) + 1, num_batches(group.size - 1) + 2)]


def test_where_batches_are_even_it_changes_nothing(group: Group) -> None:
    def train(context: Callable[[Any], Any]) -> bytes:
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        hpctrain.distribute(model, optimizer, group=group)
        with context(model):
            for step in range(3):
                optimizer.zero_grad()
                loss_of(model, *global_batch(100 * group.rank + step)).backward()
                optimizer.step()
        return b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())

    assert train(hpctrain.uneven) == train(lambda model: torch.enable_grad())


def test_a_model_of_numpy(group: Group) -> None:
    def make() -> tuple[Sequential, Adam]:
        model = Sequential([Linear(np, 5, 3, "float64")])
        for _, parameter in model.named_parameters():
            parameter.value[...] = np.linspace(-1, 1, parameter.value.size).reshape(parameter.value.shape)
        return model, Adam(model.named_parameters(), lr=0.05)

    def backward(model: Sequential, rank: int, step: int) -> None:
        inputs, targets = (part.numpy() for part in global_batch(100 * rank + step))
        model.backward(cross_entropy(np, model.forward(inputs), targets)[1])

    model, optimizer = make()
    hpctrain.distribute(model, optimizer, group=group)
    with hpctrain.uneven(model):
        for step in range(num_batches(group.rank)):
            optimizer.zero_grad()
            backward(model, group.rank, step)
            optimizer.step()
    serial, oracle = make()
    for step in range(num_batches(group.size - 1)):
        present = [rank for rank in range(group.size) if step < num_batches(rank)]
        oracle.zero_grad()
        for rank in present:
            backward(serial, rank, step)
        for _, parameter in serial.named_parameters():
            parameter.gradient /= len(present)
        oracle.step()
    for (_, ours), (_, theirs) in zip(model.named_parameters(), serial.named_parameters(), strict=True):
        np.testing.assert_allclose(ours.value, theirs.value, rtol=1e-9)


@pytest.mark.parametrize(
    ("strategy", "words"),
    [
        ({"strategy": "gossip"}, "does not support gossip.*its own weights"),
        ({"strategy": "local_sgd"}, "does not support local_sgd.*its own weights"),
        ({"strategy": "hogwild"}, "does not support hogwild.*Omit it"),
        ({"read_gradients": False, "shard": "gradients"}, 'synchronise during backward.*Use shard="optimizer"'),
        ({"read_gradients": False, "accumulate_batches": 2}, "2 backward passes. Use accumulate_batches=1"),
    ],
)
def test_strategies_that_cannot_have_it_are_named(group: Group, strategy: dict[str, Any], words: str) -> None:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=group, **strategy)
    with pytest.raises(ModelError, match=words), hpctrain.uneven(model):
        pass


@pytest.mark.mpi(min_size=2)
def test_stages_take_no_samples_instead(group: Group) -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(3, 3) for _ in range(group.size)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    model, _ = hpctrain.distribute(model, optimizer, group=group, pipeline=group.size)
    with pytest.raises(ModelError, match=r"compute each step together.*without samples"), hpctrain.uneven(model):
        pass
    before = [weights.clone() for weights in model.state_dict().values()]
    loss = partial(torch.nn.functional.mse_loss, reduction="sum")
    assert hpctrain.forward_backward(model, loss, torch.ones(0, 3), torch.ones(0, 3)) == 0
    optimizer.step()
    assert all(map(torch.equal, model.state_dict().values(), before))


def test_a_step_is_one_backward_pass(group: Group) -> None:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(ModelError, match=r"uneven\(\): this Sequential is not distributed"), hpctrain.uneven(model):
        pass
    hpctrain.distribute(model, optimizer, group=group)
    with hpctrain.uneven(model):
        loss_of(model, *global_batch(0)).backward()
        with pytest.raises(ModelError, match="this is the second since the last"):
            loss_of(model, *global_batch(0)).backward()
        optimizer.step()


def test_the_parts_of_a_step_are_recorded(group: Group) -> None:
    """So that a hang in them is reported, whatever a strategy waits for there."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=group)
    for _ in range(2):
        loss_of(model, *global_batch(0)).backward()
        optimizer.step()
    parts = [record for record in group.calls.recorder.log().records if record.is_training][-3:]
    assert [record.what for record in parts] == ["backward()", "optimizer.step()", "end of optimizer.step()"]
    assert {record.number for record in parts} == {2}
    assert all("test_uneven.py" in record.site for record in parts)
