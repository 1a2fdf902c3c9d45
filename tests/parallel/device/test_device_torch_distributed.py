"""The backend "hpctrain" hands tensors on a device to torch's process group for it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import deepcopy
from types import ModuleType

import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from hpctrain import Group
from hpctrain.compat.torch_distributed import torch_rendezvous


@pytest.fixture(autouse=True, scope="module")
def process_group(group: Group) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch_rendezvous, "joined", lambda: group)
        dist.init_process_group("hpctrain", store=dist.HashStore(), rank=group.rank, world_size=group.size)
    yield
    dist.destroy_process_group()


def test_collectives(group: Group, device: torch.device) -> None:
    rank, size = group.rank, group.size
    of_all = torch.arange(size * size * 3.0).view(size, size, 3).to(device)
    own, total = of_all[rank], of_all.sum(0)
    work = dist.all_reduce(own.clone(), async_op=True)
    assert not type(work).__module__.startswith("hpctrain")
    assert torch.equal(work.get_future().wait()[0], total)
    dist.all_reduce(summed := own.t().contiguous().t() if rank else own.clone())  # strides differ between ranks
    assert torch.equal(summed, total)
    dist.broadcast(copy := own.clone(), size - 1)
    assert torch.equal(copy, of_all[-1])
    dist.reduce(summed := own.clone(), 0)
    assert rank or torch.equal(summed, total)
    dist.all_gather(parts := [torch.empty_like(own) for _ in range(size)], own)
    assert torch.equal(torch.stack(parts), of_all)
    dist.gather(own + 1, None if rank else parts)
    dist.scatter(copy, None if rank else parts)
    assert torch.equal(copy, own + 1)
    dist.all_to_all_single(copy, own)
    assert torch.equal(copy, of_all[:, rank])
    assert torch.equal(functional.all_reduce(own, "max", dist.group.WORLD), of_all[-1])
    alone, _ = dist.new_subgroups(1)
    dist.all_reduce(copy := own.clone(), group=alone)
    assert torch.equal(copy, own)


def test_what_nccl_lacks_goes_through_the_host(group: Group, device: torch.device) -> None:
    for dtype, op in ((torch.int16, dist.ReduceOp.SUM), (torch.int32, dist.ReduceOp.BOR)):
        bits = torch.full((1,), 1 << group.rank, dtype=dtype, device=device)
        assert dist.all_reduce(bits, op, async_op=True).get_future().wait()[0].item() == 2**group.size - 1


@pytest.mark.mpi(min_size=2)
def test_different_calls_are_refused(group: Group, device: torch.device) -> None:
    ranks = dist.new_group()
    for _ in range(2):  # before and after it has connected
        with pytest.raises(dist.DistBackendError, match=r"allreduce \(SUM\) of \[2\] float32"):
            dist.all_reduce(torch.ones(1 + group.rank, device=device), group=ranks)
        dist.all_reduce(torch.ones(1, device=device), group=ranks)


def sharded(model: nn.Sequential) -> nn.Module:
    mesh = init_device_mesh(model[0].weight.device.type, (dist.get_world_size(),))
    fully_shard(model[0], mesh=mesh)
    return fully_shard(model, mesh=mesh)


def layers(device: torch.device) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(300, 301), nn.Tanh(), nn.Linear(301, 5)).to(device)


@pytest.mark.parametrize("wrap", [nn.parallel.DistributedDataParallel, sharded])
def test_gradients_equal_those_of_one_process(group: Group, device: torch.device, wrap: Callable) -> None:
    alone, inputs = layers(device), torch.randn(group.size, 4, 300).to(device)
    model = wrap(deepcopy(alone))
    alone(inputs).square().mean().backward()
    model(inputs[group.rank]).square().mean().backward()
    for parameter, expected in zip(model.parameters(), alone.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad.full_tensor() if wrap is sharded else parameter.grad, expected.grad)


@pytest.mark.emulated
@pytest.mark.parametrize("wrap", [nn.parallel.DistributedDataParallel, sharded])
def test_a_step_leaves_the_host_alone(device: torch.device, emulator: ModuleType, wrap: Callable) -> None:
    model, inputs = wrap(layers(device)), torch.randn(4, 300).to(device)
    for _ in range(3):
        with emulator.counted() as counted:
            model(inputs).sum().backward()
    assert (counted.waits, counted.bytes_to_host, counted.bytes_to_device) == ([], 0, 0)
