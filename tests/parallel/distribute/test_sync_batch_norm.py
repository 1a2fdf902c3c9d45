"""`torch.nn.SyncBatchNorm` gives the outputs, gradients and running statistics of one process."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import pytest
import torch
from support.several_nodes import NodesOfOne
from torch import nn

import hpctrain
from hpctrain import Group

SEVERAL = pytest.mark.mpi(min_size=2)


class WithActivation(nn.SyncBatchNorm):
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return super().forward(input).tanh()


def make() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    images = nn.Conv2d(2, 4, 3, padding=1), nn.BatchNorm2d(4), nn.Tanh(), nn.Conv2d(4, 4, 3, padding=1)
    pooled = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.BatchNorm1d(4, momentum=None, affine=False), nn.Linear(4, 3)
    model = nn.SyncBatchNorm.convert_sync_batchnorm(nn.Sequential(*images, *pooled)).append(WithActivation(3)).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def batch(size: int) -> tuple[torch.Tensor, torch.Tensor]:
    random = torch.Generator().manual_seed(size)
    return torch.randn(size, 2, 8, 6, generator=random).double() + 3, torch.randn(size, 3, generator=random).double()


def loss_fn(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (outputs - targets).square().sum()


def own(model: nn.Module, size: int) -> slice:
    """Uneven parts; of the batch of 4, only the last replica has samples."""
    number, count = hpctrain.replica(model)
    if size == 4:
        return slice(0, size * (number == count - 1))
    return slice(size * number // count, size * (number + 1) // count)


def assert_same_state(model: nn.Module, serial: nn.Module) -> None:
    with hpctrain.consensus(model):
        torch.testing.assert_close(model.state_dict(), serial.state_dict(), rtol=1e-9, atol=1e-11)


PLACEMENTS = {"0": hpctrain.column(), "1": hpctrain.split(), "3": hpctrain.row()}
OPTIONS: dict[str, dict[str, Any]] = {
    "replicas": {},
    "shard_gradients": {"shard": "gradients", "read_gradients": False},
    "shard_parameters": {"shard": "parameters", "read_gradients": False},
    "tensor": {"tensor": 2, "placements": PLACEMENTS, "example_inputs": batch(5)[0]},
    "domain": {"domain": 2, "example_inputs": batch(5)[0]},
}
WITH_REPLICAS = pytest.mark.mpi(min_size=4)


@pytest.mark.parametrize(
    "mesh", [*[*OPTIONS][:3], *(pytest.param(axis, marks=WITH_REPLICAS) for axis in ("tensor", "domain"))]
)
def test_forward_backward_equals_one_process(group: Group, mesh: str) -> None:
    (serial, serial_optimizer), (model, optimizer) = make(), make()
    ranks = Group(NodesOfOne(group.comm)) if "shard" in mesh else group
    hpctrain.distribute(model, optimizer, group=ranks, **OPTIONS[mesh])
    for size in (7, 4, 3):
        inputs, targets = batch(size)
        serial_optimizer.zero_grad()
        expected = loss_fn(serial(inputs), targets) / size
        expected.backward()
        serial_optimizer.step()
        optimizer.zero_grad()
        loss = hpctrain.forward_backward(model, loss_fn, inputs[own(model, size)], targets[own(model, size)])
        optimizer.step()
        assert loss == pytest.approx(expected.item(), rel=1e-9)
    assert_same_state(model, serial)


@pytest.mark.parametrize("nodes", ["one node", "several nodes"])
def test_an_ordinary_loop_with_a_gradient_penalty_equals_one_process(group: Group, nodes: str) -> None:
    (serial, serial_optimizer), (model, optimizer) = make(), make()
    ranks = group if nodes == "one node" else Group(NodesOfOne(group.comm))
    hpctrain.distribute(model, optimizer, group=ranks)
    for size in (7, 4):
        outputs = []
        for module, steps, part in ((serial, serial_optimizer, slice(None)), (model, optimizer, own(model, size))):
            inputs, targets = (tensor[part] for tensor in batch(size))
            steps.zero_grad()
            outputs.append(module(inputs.requires_grad_()))
            loss = loss_fn(outputs[-1], targets)
            (slope,) = torch.autograd.grad(loss, inputs, create_graph=True)
            ((loss + 0.01 * slope.square().sum()) / size * (group.size if module is model else 1)).backward()
            steps.step()
        torch.testing.assert_close(outputs[1], outputs[0][own(model, size)], rtol=1e-9, atol=1e-11)
    assert_same_state(model, serial)
    if group.rank == 0:  # neither needs other ranks
        torch.testing.assert_close(deepcopy(model)(batch(5)[0]), deepcopy(serial)(batch(5)[0]))
        torch.testing.assert_close(model.eval()(batch(5)[0]), serial.eval()(batch(5)[0]))
    hpctrain.close(model)
    assert [type(layer) for layer in model.modules()] == [type(layer) for layer in serial.modules()]


def test_micro_batches_are_refused(group: Group) -> None:
    model, _ = hpctrain.distribute(*make(), group=group, accumulate_batches=2, read_gradients=False)
    with pytest.raises(hpctrain.ModelError, match=r'"1" \(SyncBatchNorm\) needs all samples .* accumulate_batches'):
        hpctrain.forward_backward(model, loss_fn, *batch(6))
    assert hpctrain.forward_backward(model.eval(), loss_fn, *batch(6)) > 0


@SEVERAL
def test_ranks_that_do_not_make_each_pass_together_are_refused(group: Group) -> None:
    model, _ = hpctrain.distribute(*make(), group=group)
    with pytest.raises(hpctrain.ModelError, match=r"\(SyncBatchNorm\) .* in hpctrain.uneven"), hpctrain.uneven(model):
        pass
    model, _ = hpctrain.distribute(*make(), "hogwild", group=group)
    with pytest.raises(hpctrain.ModelError, match=r"\(SyncBatchNorm\) .* not all ranks make each pass together"):
        model(batch(4)[0])
    hpctrain.close(model)
