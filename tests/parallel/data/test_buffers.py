"""Buffers of a model's own: the same on all ranks after a step and inside a consensus, by one rule."""

from __future__ import annotations

from contextlib import suppress

import pytest
import torch

import hpctrain
from hpctrain import Group


class Counting(torch.nn.Module):
    """Keeps what it has seen in buffers of many kinds, as people's modules do."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = torch.nn.Linear(3, 2)
        self.norm = torch.nn.BatchNorm1d(2)
        self.register_buffer("mean", torch.zeros(3))
        self.register_buffer("replaced", torch.zeros(3, dtype=torch.float64), persistent=False)
        self.register_buffer("by_data", torch.zeros(1))
        self.register_buffer("batches", torch.tensor(0))
        self.register_buffer("seen", torch.zeros(8, dtype=torch.bool))
        self.register_buffer("lazy", None)
        self.register_buffer("last", None)
        self.register_buffer("mask", torch.full((4, 4), torch.finfo(torch.float32).min))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training:
            with torch.no_grad():
                self.mean.mul_(0.5).add_(x.mean(0), alpha=0.5)
                self.replaced = self.replaced + x.double().sum(0)
                self.by_data.data.add_(x.sum())
                self.batches += 1
                self.seen[len(x)] = True
                self.lazy = torch.full((2,), float(len(x)))
                self.last = x.clone()
        output: torch.Tensor = self.norm(self.linear(x - self.mean))
        return output


def samples(rank: int) -> torch.Tensor:
    """More on higher ranks."""
    return torch.arange(3.0 * (rank + 2)).reshape(-1, 3) + rank


def train(group: Group, **settings: object) -> Counting:
    """Two steps."""
    torch.manual_seed(0)
    model = Counting()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    hpctrain.distribute(model, optimizer, group=group, **settings)  # type: ignore[arg-type]
    for _ in range(2):
        optimizer.zero_grad()
        model(samples(group.rank)).square().sum().backward()
        optimizer.step()
    model.optimizer = optimizer  # consensus() needs what distribute() made, and only the optimizer keeps that alive
    return model


def buffers(model: Counting) -> dict[str, list[float]]:
    return {name: tensor.reshape(-1).tolist() for name, tensor in model.named_buffers() if name != "last"}


@pytest.mark.parametrize(
    "settings", [{}, {"read_gradients": False}, {"strategy": "parameter_server"}], ids=["read", "unread", "servers"]
)
def test_all_ranks_have_the_same_after_a_step(group: Group, settings: dict[str, object]) -> None:
    model = train(group, **settings)
    assert all(other == buffers(model) for other in group.comm.gather_objects(buffers(model)))
    everybody = [samples(rank) for rank in range(group.size)]
    means = torch.stack([its.mean(0) for its in everybody]).mean(0)
    torch.testing.assert_close(model.mean, 0.75 * means)
    torch.testing.assert_close(model.replaced, 2 * torch.stack([its.double().sum(0) for its in everybody]).mean(0))
    torch.testing.assert_close(model.by_data, 2 * torch.stack([its.sum().reshape(1) for its in everybody]).mean(0))
    assert (model.batches, model.norm.num_batches_tracked) == (2, 2)
    assert model.seen.nonzero().tolist() == [[2]]  # rank 0's
    assert model.lazy.tolist() == pytest.approx([(group.size + 3) / 2] * 2)
    assert len(model.last) == group.rank + 2  # of another shape on each rank
    assert model.mask.unique().tolist() == [torch.finfo(torch.float32).min]


def test_a_consensus_includes_what_passes_after_the_last_step_have_changed(group: Group) -> None:
    model = train(group)
    model(samples(group.rank))
    with hpctrain.consensus(model):
        assert all(other == buffers(model) for other in group.comm.gather_objects(buffers(model)))


@pytest.mark.parametrize("strategy", ["gossip", "local_sgd", "hogwild"])
def test_ranks_with_weights_of_their_own_have_their_own_buffers_again(group: Group, strategy: str) -> None:
    """And their weights; also where an exception ends the consensus, and is caught."""
    model = train(group, strategy=strategy)
    own, weights = buffers(model), model.linear.weight.detach().clone()
    assert group.size == 1 or own["mean"] != group.comm.gather_objects(own["mean"])[1 - min(group.rank, 1)]
    with suppress(KeyError), hpctrain.consensus(model):
        assert all(other == buffers(model) for other in group.comm.gather_objects(buffers(model)))
        raise KeyError
    assert buffers(model) == own
    assert strategy == "hogwild" or torch.equal(model.linear.weight, weights)
