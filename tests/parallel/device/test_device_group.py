"""The collectives of a group on the device give the results of the host; the transport below them."""

import numpy as np
import pytest
import torch

from hpctrain import Op
from hpctrain.errors import CommunicationError
from hpctrain.layout.blocks import block

DTYPES = [
    torch.float32,
    torch.float64,
    torch.bfloat16,
    torch.float16,
    torch.int16,
    torch.int64,
    torch.bool,
    torch.complex64,
]


def values(rank, dtype=torch.float32, shape=(5, 3)):
    numbers = torch.randint(0, 3, shape, generator=torch.Generator().manual_seed(rank))
    return (numbers * (1 + 2j) if dtype.is_complex else numbers).to(dtype)


def on_host(group, tensor, op):
    wide = tensor.float() if tensor.is_floating_point() and tensor.itemsize == 2 else tensor
    return torch.from_numpy(group.all_reduce(wide.numpy().copy(), op)).to(tensor.dtype)


def same(found, expected):
    torch.testing.assert_close(found.cpu(), expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_reductions_equal_those_of_the_host(group, device, dtype):
    ops = [Op.SUM, Op.PRODUCT, *([] if dtype.is_complex else [Op.MIN, Op.MAX]), *([Op.MEAN] * dtype.is_floating_point)]
    for op in ops:
        for shape in ((5, 7), (3, 4), (0, 2)):
            own = values(group.rank, dtype, shape).T
            if dtype.is_floating_point and own.numel():
                own[group.rank, 1] = np.nan
            expected = on_host(group, own, op)
            same(group.all_reduce(own.to(device, copy=True), op), expected)
            same(group.all_reduce_async(own.to(device, copy=True), op).wait(), expected)
            same(
                group.reduce_scatter(own.to(device), op), expected.flatten()[block(own.numel(), group.size, group.rank)]
            )


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_copies_keep_every_bit(group, device, dtype):
    rank, ranks = group.rank, range(group.size)
    same(group.broadcast(values(rank, dtype).to(device).T, ranks[-1]), values(ranks[-1], dtype).T)
    for length in (lambda rank: 2, lambda rank: rank):
        parts = [values(other, dtype, (length(other), 3)) for other in ranks]
        same(group.all_gather(parts[rank].to(device)), torch.cat(parts))
    outgoing = [values(rank, dtype, (rank + 2 * other,)).to(device) for other in ranks]
    for lengths in ((), [other + 2 * rank for other in ranks]):
        for other, part in enumerate(group.all_to_all(outgoing, lengths)):
            same(part, values(other, dtype, (other + 2 * rank,)))


def test_inputs_may_change_and_requests_end_in_any_order(group, device):
    own = torch.full((group.size,), group.rank + 1.0, device=device)
    requests = [group.all_gather_async(own), group.reduce_scatter_async(own), group.all_to_all_async(own.split(1))]
    own.zero_()
    for request in requests[:: -1 if group.rank % 2 else 1]:
        request.wait()
    numbers = torch.arange(1.0, group.size + 1)
    same(requests[0].wait(), numbers.repeat_interleave(group.size))
    same(requests[1].wait(), numbers.sum(0, keepdim=True))
    same(torch.cat(requests[2].wait()), numbers)


@pytest.mark.mpi(min_size=2)
def test_different_calls_never_reach_the_device(group, device):
    with pytest.raises(CommunicationError, match=r"different size or type.*has called all_reduce of float32"):
        group.all_reduce(torch.ones(2 + group.rank, device=device))
    with pytest.raises(CommunicationError, match="different collectives"):
        group.broadcast_async(torch.ones(2, device=device), group.rank)
    with pytest.raises(CommunicationError, match="may only differ in the length"):
        group.all_gather(torch.ones(2, 1 + group.rank, device=device))
    assert group.all_reduce(torch.ones((), device=device)).item() == group.size


@pytest.mark.mpi(min_size=2)
def test_check_calls_also_compares_those_of_a_transport(group, device):
    checked, own = group.split(0), torch.ones(2 + group.rank, device=device)
    transport = checked.transport(own)
    checked.check_calls()
    with pytest.raises(CommunicationError, match=r"device all_reduce\(sum\) of float32 \(3,\)"):
        transport.all_reduce(own)
    checked.close()


def test_shards_are_reduced_and_gathered_in_place(group, device):
    own = values(group.rank, shape=(group.size, 70_000))
    whole, copy = own.to(device, copy=True), own.to(device, copy=True)
    transport, version = group.transport(whole), whole._version
    transport.reduce_scatter(whole[group.rank], whole, Op.MEAN).wait()
    transport.all_gather(whole, whole[group.rank]).wait()
    transport.reduce(copy, group.size - 1, Op.MEAN).wait()
    transport.broadcast(copy, group.size - 1).wait()
    for result in (whole, copy):
        same(result, on_host(group, own, Op.MEAN))
    assert whole._version == version


def test_messages_cross_in_one_exchange(group, device):
    before, after = (group.rank - 1) % group.size, (group.rank + 1) % group.size
    sent = [values(group.rank, dtype).to(device) for dtype in DTYPES]
    received = [torch.empty_like(tensor) for tensor in sent]
    transport = group.transport(sent[0], "messages")
    transport.exchange([(tensor, after) for tensor in sent], [(tensor, before) for tensor in received]).wait()
    for tensor in received:
        same(tensor, values(before, tensor.dtype))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("receiver", ["blocking", "asynchronous", "numpy", "other shape"])
def test_a_long_message_reaches_any_receiver(group, device, receiver):
    sent = values(7, shape=(300, 200))
    if group.rank == 1:
        first = group.send_async((sent + 1).to(device), 0, tag=3)
        group.send(sent.to(device), 0, tag=3)
        group.send((sent + 2).to(device), 0)
        first.wait()
    elif group.rank == 0:
        target = torch.zeros(200, 300, device=device).T
        same(group.recv(target, 1, tag=3), sent + 1)
        if receiver == "blocking":
            same(group.recv(target, 1, tag=3), sent)
        elif receiver == "asynchronous":
            same(group.recv_async(target, 1, tag=3).wait(), sent)
        elif receiver == "numpy":
            np.testing.assert_array_equal(group.recv(np.empty((300, 200), np.float32), 1, tag=3), sent.numpy())
        else:
            with pytest.raises(CommunicationError, match=r"sent float32 \(300, 200\), but this rank receives it as"):
                group.recv(target.T, 1, tag=3)
        same(group.recv(target, 1), sent + 2)


@pytest.mark.emulated
def test_no_collective_waits_for_the_gpu_or_copies_to_the_host(group, device):
    import cuda_emulator

    own = torch.ones(70_001, dtype=torch.bfloat16, device=device)
    for _ in range(2):  # the first calls connect
        before = cuda_emulator.counts()
        for op in Op:
            group.all_reduce(own, op)
            group.reduce_scatter_async(own, op).wait()
        group.broadcast(own)
        group.all_gather(own[group.rank :])
        group.all_to_all(own.tensor_split(group.size))
        if group.rank:
            group.recv(own, group.rank - 1)
        if group.rank + 1 < group.size:
            group.send(own, group.rank + 1)
    after = cuda_emulator.counts()
    assert [after[name] - before[name] for name in ("host_waits", "bytes_to_host", "bytes_to_device")] == [0, 0, 0]
