"""The stand-in for ProcessGroupNCCL computes correctly, serves torch's own wrappers, and reports each broken rule."""

import copy
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch import nn

from hpctrain.collectives.device.torch_store import common_store

pytestmark = [pytest.mark.emulated, pytest.mark.mpi(min_size=2)]


@pytest.fixture
def store(group):
    store = common_store(group.comm, group.nodes.topology.num_nodes)
    yield store
    group.comm.idle_barrier()


@pytest.fixture
def nccl(group, store):
    backend = dist.ProcessGroupNCCL(store, group.rank, group.size, dist.ProcessGroupNCCL.Options())
    yield backend
    group.comm.idle_barrier()
    backend.abort()


@pytest.fixture
def default_group(group, store, device):
    dist.init_process_group("nccl", store=store, rank=group.rank, world_size=group.size, device_id=device)
    yield
    dist.destroy_process_group()


def shift(nccl, values):
    """What the previous rank has."""
    received = torch.empty_like(values)
    nccl._start_coalescing()
    nccl.send([values], (nccl.rank() + 1) % nccl.size(), 1)
    nccl.recv([received], (nccl.rank() - 1) % nccl.size(), 2)
    nccl._end_coalescing().wait()
    return received


def test_numbers_move_logged_and_uncounted(emulator, group, nccl, device):
    whole = torch.arange(2.0 * group.size, device=device)
    part = whole.view(group.size, 2)[group.rank]
    with emulator.counted() as counted, emulator.nccl.logged() as started:
        nccl._reduce_scatter_base(part, whole)
        nccl._allgather_base(whole, part)
        nccl.allreduce([whole]).wait()
        received = shift(nccl, part)
    expected = torch.arange(2.0 * group.size) * group.size**2
    assert torch.equal(whole.cpu(), expected)
    assert torch.equal(received.cpu(), expected.view(-1, 2)[group.rank - 1])
    assert (counted.host_waits, counted.bytes_to_host, counted.bytes_to_device) == (0, 0, 0)
    assert [one.name for one in started] == ["reduce_scatter", "all_gather", "all_reduce", "send", "recv"]


@pytest.mark.usefixtures("default_group")
def test_functions_of_torch_distributed(group, device):
    ranks = list(range(group.size))
    own, parts = torch.full((1,), group.rank, device=device), torch.zeros(group.size, 1, device=device).long()
    dist.all_gather(list(parts), own)
    assert parts.flatten().tolist() == ranks
    dist.all_to_all_single(parts, parts * 10 + own)
    assert parts.flatten().tolist() == [10 * group.rank + peer for peer in ranks]
    dist.reduce_scatter(own, list(parts), dist.ReduceOp.MIN)
    dist.gather(own + 1, list(parts) if group.rank == 1 else None, 1)
    dist.scatter(own, list(parts) if group.rank == 1 else None, 1)
    assert own.item() == group.rank + 1
    if group.rank < 2:
        (dist.recv, dist.send)[group.rank](own, 1 - group.rank)
        assert own.item() == 2
    dist.barrier()


@pytest.mark.usefixtures("default_group")
@pytest.mark.parametrize("wrapper", ["ddp", "fsdp2"])
def test_wrappers_of_torch_equal_one_process(group, device, wrapper):
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    reference = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 2)).double()
    inputs = torch.randn(group.size, 4, 3).double()
    model = nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(reference)).to(device)
    if wrapper == "fsdp2":
        fully_shard(model[0])
    wrapped = fully_shard(model) if wrapper == "fsdp2" else nn.parallel.DistributedDataParallel(model)
    for module, batch in [(reference, inputs.flatten(0, 1)), (wrapped, inputs[group.rank].to(device))] * 3:
        module.zero_grad()
        module(batch).square().mean().backward()
        torch.optim.SGD(module.parameters(), 0.1).step()
    state = {name: getattr(value, "full_tensor", value.detach)().cpu() for name, value in model.state_dict().items()}
    torch.testing.assert_close(state, dict(reference.state_dict()))


def test_buffers_are_not_used_before_the_wait(group, nccl, device):
    part, memory = torch.ones(2, device=device), torch.zeros(2 * group.size + 1, device=device)
    work = nccl._allgather_base(memory[1:], part)
    assert (memory[0] + part[0]).item() == 1
    with torch.cuda.stream(torch.cuda.Stream()):
        work.wait()
    for use in (memory.sum, memory[-1].zero_, part.zero_, lambda: part.untyped_storage().resize_(0)):
        with pytest.raises(RuntimeError, match=r"race between streams.*NCCL's all_gather"):
            use()
    work.wait()
    assert memory.sum().item() == 2 * group.size
    work = nccl.allreduce([part])
    part.set_()
    with pytest.raises(RuntimeError, match="lost its storage"):
        work.wait()


OF_RANK_0 = {
    "size": lambda nccl, values: nccl.allreduce([values[1:]]),
    "dtype": lambda nccl, values: nccl.allreduce([values.int()]),
    "op": lambda nccl, values: nccl.allreduce([values], dist.ReduceOp.MAX),
    "order": lambda nccl, values: nccl.broadcast(values, 0),
}


@pytest.mark.parametrize("difference", OF_RANK_0)
def test_ranks_make_the_same_calls(group, nccl, device, difference):
    values = torch.ones(4, device=device)
    nccl.eager_connect_single_device(device)
    with pytest.raises(dist.DistBackendError, match="mismatch"):
        (nccl.allreduce([values]) if group.rank else OF_RANK_0[difference](nccl, values)).wait()


@pytest.mark.parametrize("is_connected", [False, True])
def test_crossing_sends_outside_a_group_are_a_deadlock(group, nccl, device, is_connected):
    values = torch.ones(4, device=device)
    nccl.eager_connect_single_device(device)
    if is_connected:
        shift(nccl, values)

    def cross():
        nccl.send([values], (group.rank + 1) % group.size, 0)
        nccl.recv([values.clone()], (group.rank - 1) % group.size, 0).wait()

    with pytest.raises(dist.DistBackendError, match=r"deadlock.*\n  rank 0: send\(4 x float32, peer=1\)"):
        cross()


def test_two_communicators_have_one_order(emulator, group, nccl, store, device):
    other = dist.ProcessGroupNCCL(dist.PrefixStore("other", store), group.rank, group.size)
    for backend in (nccl, other):
        backend.eager_connect_single_device(device)

    def swapped():
        backends = (nccl, other) if group.rank else (other, nccl)
        for work in [backend.allreduce([torch.ones(1, device=device)]) for backend in backends]:
            work.wait()

    with emulator.nccl.blocking_launches(False), pytest.raises(dist.DistBackendError, match="order of launches"):
        swapped()
    group.comm.idle_barrier()
    other.abort()


def test_a_blocking_launch_waits_for_a_peer_that_is_in_mpi(emulator, group, nccl, device):
    values = torch.ones(1, device=device)
    with emulator.nccl.blocking_launches():
        nccl.allreduce([values]).wait()
        if group.rank == 0:
            nccl.set_timeout(timedelta(milliseconds=1))
            with pytest.raises(dist.DistBackendError, match=r"have not matched all_reduce.*host waits"):
                nccl.allreduce([values])


def test_wrong_arguments_are_refused(group, nccl, device):
    values = torch.ones(group.size, 2, device=device)
    nccl.eager_connect_single_device(device)
    for message, call in {
        "must be CUDA": lambda: nccl.allreduce([values.cpu()]),
        "must be contiguous": lambda: nccl.allreduce([values.T]),
        "not supported for NCCL": lambda: nccl.allreduce([values.short()]),
        "Cannot use ReduceOp.BOR": lambda: nccl.allreduce([values.int()], dist.ReduceOp.BOR),
        "world_size times": lambda: nccl._allgather_base(values, values.clone()),
        "in place only": lambda: nccl._allgather_base(values, values[group.rank - 1]),
        "same time in its group": lambda: nccl.alltoall_base(values, values, [], []),
        "invalid rank": lambda: nccl.send([values], group.size, 0),
        "has one device": lambda: nccl.eager_connect_single_device(torch.device("cuda", device.index + 1)),
    }.items():
        with pytest.raises((ValueError, TypeError, RuntimeError), match=message):
            call()


def test_connecting_can_fail(emulator, nccl):
    with emulator.nccl.failing_connect(), pytest.raises(dist.DistBackendError, match="system error"):
        nccl.eager_connect_single_device(torch.device("cuda:0"))
    with pytest.raises(dist.DistBackendError, match="Duplicate GPU"):
        nccl.eager_connect_single_device(torch.device("cuda:0"))


def test_an_injected_error_stalls_until_the_abort(emulator, group, nccl, device):
    nccl.eager_connect_single_device(device)
    assert nccl.get_error().name == "SUCCESS"
    emulator.nccl.inject_error(newest_only=True)
    with emulator.nccl.blocking_launches(False):
        work = nccl.allreduce([torch.ones(1, device=device)])
    assert (nccl.get_error().name, work.is_completed()) == ("COMM_ERROR", False)
    group.comm.idle_barrier()
    nccl.abort()
    with pytest.raises(dist.DistBackendError, match=r"aborted|have left"):
        work.wait()
