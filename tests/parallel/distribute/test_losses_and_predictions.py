"""Losses of each sample, means over real tokens, and `predict`, on each mesh."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from support.several_nodes import NodesOfOne
from torch import nn

import hpctrain
from hpctrain import Group, predict

POSITIONS, CLASSES = 6, 9
SEVERAL = pytest.mark.mpi(min_size=2)
MESHES = pytest.mark.parametrize(
    "mesh",
    [
        "replicas",
        "accumulated",
        "shards",
        *(pytest.param(axis, marks=SEVERAL) for axis in ("pipeline", "tensor", "domain")),
    ],
)


def make() -> nn.Module:
    torch.manual_seed(0)
    layers = nn.Embedding(CLASSES, 8), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, CLASSES)
    return nn.Sequential(*layers).double()


def texts(number: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Inputs, and targets with padding of different lengths."""
    inputs, targets = torch.randint(CLASSES, (2, number, POSITIONS), generator=torch.Generator().manual_seed(number))
    return inputs, targets.masked_fill(torch.arange(POSITIONS) > torch.arange(number)[:, None] * 2 % 5, -100)


def on(group: Group, mesh: str, model: nn.Module | None = None) -> tuple[nn.Module, torch.optim.Optimizer]:
    """With 4 ranks, two replicas of an axis."""
    degree = 2 if group.size == 4 else group.size
    options: dict[str, Any] = {
        "replicas": {},
        "accumulated": {"accumulate_batches": 3, "read_gradients": False},
        "shards": {"shard": "parameters", "read_gradients": False},
        "pipeline": {"pipeline": degree, "micro_batches": 4},
        "tensor": {"tensor": degree, "placements": {"4": hpctrain.classes()}, "example_inputs": texts(2)[0]},
        "domain": {"domain": degree, "example_inputs": texts(2)[0]},
    }[mesh]
    model = model or make()
    ranks = Group(NodesOfOne(group.comm)) if mesh == "shards" else group
    return hpctrain.distribute(model, torch.optim.SGD(model.parameters(), lr=0.5), group=ranks, **options)


def own(model: nn.Module, *tensors: torch.Tensor) -> list[torch.Tensor]:
    number, count = hpctrain.replica(model)
    return [tensor[number::count] for tensor in tensors]


@MESHES
@pytest.mark.parametrize("form", [pytest.param("sum", marks=pytest.mark.slow), "each sample"])
def test_a_mean_over_real_tokens_is_that_of_one_process(group: Group, mesh: str, form: str) -> None:
    """Also with fewer samples than ranks; the loss function sees each sample once."""
    serial, (model, optimizer), seen = make(), on(group, mesh), []
    serial_optimizer = torch.optim.SGD(serial.parameters(), lr=0.5)

    def loss_fn(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        seen.append(len(targets))
        if form == "sum":
            return hpctrain.cross_entropy(logits, targets, reduction="sum")
        return hpctrain.cross_entropy(logits, targets, reduction="none").sum(1)

    for size in (7, 1, 10):
        inputs, targets = texts(size)
        serial_optimizer.zero_grad()
        expected = hpctrain.cross_entropy(serial(inputs), targets)
        expected.backward()
        serial_optimizer.step()
        optimizer.zero_grad()
        inputs, targets = own(model, inputs, targets)
        loss = hpctrain.forward_backward(model, loss_fn, inputs, targets, weights=targets != -100)
        optimizer.step()
        assert loss == pytest.approx(expected.item(), rel=1e-11)
    copies = group.size // hpctrain.replica(model)[1] if mesh == "tensor" else 1
    assert sum(group.comm.gather_objects(sum(seen))) == 18 * copies


@MESHES
@pytest.mark.slow
def test_a_mean_over_tokens_times_the_samples_is_refused_by_all_ranks(group: Group, mesh: str) -> None:
    model, _ = on(group, mesh)
    with pytest.raises(hpctrain.ModelError, match="for a mean over real tokens, return their sum and pass weights"):
        hpctrain.forward_backward(model, lambda x, t: hpctrain.cross_entropy(x, t) * len(t), *own(model, *texts(3)))


def test_sharded_weights_in_the_loss_are_gathered_by_all_ranks_alike(group: Group) -> None:
    """Although ranks without samples have no loss to check."""

    def losses_on(group: Group, mesh: str) -> list[float]:
        (model, optimizer), losses = on(group, mesh), []

        def loss_fn(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
            return (logits @ model[0].weight).square().sum() / 100

        for size in (1, 5, 1):
            optimizer.zero_grad()
            losses.append(hpctrain.forward_backward(model, loss_fn, *own(model, *texts(size))))
            optimizer.step()
        return losses

    assert losses_on(group, "shards") == pytest.approx(losses_on(group.alone(), "replicas"), rel=1e-11)


def test_weights_are_checked_for_all_ranks(group: Group) -> None:
    model, _ = on(group, "replicas")

    def loss_with(weights: torch.Tensor | None) -> float:
        weights = torch.zeros(3) if group.rank else weights
        return hpctrain.forward_backward(model, lambda x, _: x.sum((1, 2)), *texts(3), weights=weights)

    assert loss_with(torch.zeros(3, 2)) == 0
    assert not any(parameter.grad.any() for parameter in model.parameters())
    with pytest.raises(hpctrain.ModelError, match=r"3 samples, and weights of shape \(2,\) instead of \(3, ...\)"):
        loss_with(torch.ones(2))
    with pytest.raises(hpctrain.ModelError, match="weights from -1 to 2: pass finite weights"):
        loss_with(torch.tensor([-1, 0, 2]))
    if group.size > 1:
        with pytest.raises(hpctrain.ModelError, match="and 1 with samples did not"):
            loss_with(None)
        model, _ = on(group, "pipeline")
        with pytest.raises(hpctrain.ModelError, match="the ranks of a replica passed different weights"):
            loss_with(torch.ones(3))


@MESHES
def test_predictions_are_whole_on_every_rank(group: Group, mesh: str) -> None:
    model, _ = on(group, mesh)
    for size in (7, 1):
        (inputs,) = own(model, texts(size)[0])
        outputs = predict(model, inputs)
        assert (type(outputs), outputs.requires_grad) == (torch.Tensor, False)
        torch.testing.assert_close(outputs, make()(inputs), rtol=1e-12, atol=1e-12)


class Head(nn.Linear):
    def forward(self, input: torch.Tensor) -> Any:
        logits = super().forward(input)
        found = {"flat": logits.flatten(0, 1), "best": (logits.argmax(2).T, logits[:, 0] > 0), "kind": "logits"}
        return {**found, "mean": logits.mean()} if self.training else found


@SEVERAL
def test_stages_predict_several_outputs(group: Group) -> None:
    serial, model = (nn.Sequential(*make()[:4], Head(8, CLASSES).double()).eval() for _ in range(2))
    model, _ = on(group, "pipeline", model)
    (inputs,) = own(model, texts(9)[0])
    found, expected = predict(model, inputs), serial(inputs)
    assert found.pop("kind") == expected.pop("kind")
    torch.testing.assert_close(found, expected)
    with pytest.raises(hpctrain.ModelError, match=r"returned one of shape \(\) for .* compute means afterwards"):
        predict(model.train(), inputs)
