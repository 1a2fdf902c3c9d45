"""What torch builds on process groups runs on the backend "hpctrain", and computes what one process does."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as checkpoint
from support.process_group import process_group_of
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.join import Join
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict, set_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor import DTensor, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from hpctrain import Group

STEPS = 3


@pytest.fixture(autouse=True, scope="module")
def process_group(group: Group) -> Iterator[None]:
    with process_group_of(group):
        yield


def layers() -> nn.Sequential:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(6, 24), nn.Tanh(), nn.Linear(24, 12), nn.Tanh(), nn.Linear(12, 3)).double()


def inputs(step: int, samples: int = 12) -> torch.Tensor:
    return torch.randn(samples, 6, generator=torch.Generator().manual_seed(step)).double()


def own_rows(batch: torch.Tensor) -> torch.Tensor:
    return batch.chunk(dist.get_world_size())[dist.get_rank()]


def loss_of(outputs: torch.Tensor) -> torch.Tensor:
    return outputs.square().mean()


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), lr=0.01)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, rows: Callable[[torch.Tensor], torch.Tensor]) -> None:
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(model(rows(inputs(step)))).backward()
        optimizer.step()


@pytest.fixture(scope="module")
def expected() -> nn.Module:
    """Trained by one process; its gradients are those of the last step."""
    model = layers()
    train(model, optimizer_of(model), lambda batch: batch)
    return model


def whole(tensor: Any) -> torch.Tensor:
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor.detach()


def assert_same(model: nn.Module, expected: nn.Module, tolerance: float = 1e-12) -> None:
    for ours, theirs in zip(model.parameters(), expected.parameters(), strict=True):
        torch.testing.assert_close(whole(ours), theirs.detach(), rtol=tolerance, atol=tolerance)
        assert ours.grad is not None
        torch.testing.assert_close(whole(ours.grad), theirs.grad, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("as_view", [True, False])
def test_data_parallel(expected: nn.Module, as_view: bool) -> None:
    model = DistributedDataParallel(layers(), gradient_as_bucket_view=as_view, bucket_cap_mb=0.001)
    train(model, optimizer_of(model), own_rows)
    assert_same(model, expected)


@pytest.mark.parametrize("wrap", [DistributedDataParallel, fully_shard])
def test_compiled(expected: nn.Module, wrap: Callable[[nn.Module], nn.Module]) -> None:
    """The compiler leaves what belongs to the backend alone."""
    model = wrap(layers())
    train(torch.compile(model, backend="eager"), optimizer_of(model), own_rows)
    assert_same(model, expected)


def test_data_parallel_with_hooks(expected: nn.Module) -> None:
    model = DistributedDataParallel(layers())
    model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    train(model, torch.optim.SGD(model.parameters(), lr=0.0), own_rows)
    serial = layers()
    train(serial, torch.optim.SGD(serial.parameters(), lr=0.0), lambda batch: batch)
    assert_same(model, serial, tolerance=1e-2)


def test_hooks_that_start_collectives_in_callbacks() -> None:
    """PowerSGD's, exact with this rank of its matrices. Each layer has a bucket: all of one length."""
    torch.manual_seed(1)
    serial = nn.Sequential(*(nn.Linear(6, 6, bias=False) for _ in range(6))).double()
    model = DistributedDataParallel(deepcopy(serial), bucket_cap_mb=1e-4)
    state = powerSGD_hook.PowerSGDState(
        None, matrix_approximation_rank=6, start_powerSGD_iter=2, min_compression_rate=0
    )
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    for trained, rows in ((model, own_rows), (serial, lambda batch: batch)):
        optimizer = torch.optim.SGD(trained.parameters(), lr=0.1)
        for _ in range(5):
            train(trained, optimizer, rows)
    assert_same(model, serial, tolerance=1e-10)


def test_sharded(expected: nn.Module) -> None:
    model = layers()
    for layer in (model[0], model[2], model):
        fully_shard(layer, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    train(model, optimizer_of(model), own_rows)
    assert_same(model, expected)


def test_sharded_by_a_wrapper(expected: nn.Module) -> None:
    model = FullyShardedDataParallel(layers(), device_id=torch.device("cpu"), use_orig_params=True)
    train(model, optimizer_of(model), own_rows)
    with FullyShardedDataParallel.summon_full_params(model, with_grads=True):
        assert_same(model, expected)


def test_tensor_parallel(expected: nn.Module) -> None:
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
    model = parallelize_module(layers(), mesh, plan)
    train(model, torch.optim.Adam(model.parameters(), lr=0.01, foreach=False), lambda batch: batch)
    assert_same(model, expected)
    rows = distribute_tensor(inputs(0), mesh, [Shard(0)])
    torch.testing.assert_close((rows @ rows.T).full_tensor(), inputs(0) @ inputs(0).T)


def test_pipeline() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(1)
    stages = [nn.Linear(6, 6).double() for _ in range(size)]
    own, serial = deepcopy(stages[rank]), nn.Sequential(*stages)
    stage = PipelineStage(own, rank, size, torch.device("cpu"))
    schedule = Schedule1F1B(stage, 4, loss_fn=lambda outputs, _: loss_of(outputs))
    losses: list[torch.Tensor] = []
    if rank == size - 1:
        schedule.step(*([inputs(0)] if rank == 0 else []), target=inputs(0), losses=losses)
    else:
        schedule.step(*([inputs(0)] if rank == 0 else []))
    loss_of(serial(inputs(0))).backward()
    for parameter, other in zip(own.parameters(), stages[rank].parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, other.grad)


def sharded(model: nn.Module) -> nn.Module:
    return fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))


def wrapped(model: nn.Module) -> nn.Module:
    return FullyShardedDataParallel(model, device_id=torch.device("cpu"), use_orig_params=True)


@pytest.mark.parametrize("shard", [sharded, wrapped])
def test_checkpoints(group: Group, expected: nn.Module, shard: Callable[[nn.Module], nn.Module]) -> None:
    folder = group.comm.gather_objects(tempfile.mkdtemp())[0]
    checkpoint.save(get_model_state_dict(shard(deepcopy(expected))), checkpoint_id=folder)
    other = shard(layers())
    state = get_model_state_dict(other)
    checkpoint.load(state, checkpoint_id=folder)
    set_model_state_dict(other, state)
    whole_state = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    from_one_rank = shard(layers())
    set_model_state_dict(from_one_rank, expected.state_dict() if group.rank == 0 else {}, options=whole_state)
    for model in (other, from_one_rank):
        found = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
        assert all(torch.equal(found[name], theirs) for name, theirs in expected.state_dict().items())
    assert Path(folder, ".metadata").exists()


def test_optimizer_that_is_shared_out(expected: nn.Module) -> None:
    model = DistributedDataParallel(layers())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.01)
    train(model, optimizer, own_rows)
    assert_same(model, expected)


@pytest.mark.parametrize("over_all", [True, False])
def test_ranks_with_fewer_batches(over_all: bool) -> None:
    """Those that have ended take part with zeros, and a mean is over all ranks, or over those that have batches."""
    rank, size = dist.get_rank(), dist.get_world_size()
    model, serial = DistributedDataParallel(layers()), layers()
    optimizer, theirs = (torch.optim.SGD(of.parameters(), lr=0.1) for of in (model, serial))
    with Join([model], divide_by_initial_world_size=over_all):
        for step in range(rank + 1):
            optimizer.zero_grad()
            loss_of(model(inputs(step))).backward()
            optimizer.step()
    for step in range(size):
        theirs.zero_grad()
        share = (size - step) / size if over_all else 1
        (loss_of(serial(inputs(step))) * share).backward()
        theirs.step()
    for ours, other in zip(model.parameters(), serial.parameters(), strict=True):
        torch.testing.assert_close(ours, other)
