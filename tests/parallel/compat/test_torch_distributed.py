"""The backend "hpctrain" of `torch.distributed` does what torch documents, with the right numbers."""

from __future__ import annotations

import _thread
import gc
import os
import resource
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from itertools import product
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from support.process_group import process_group_of
from support.several_nodes import SeveralNodes
from torch.distributed.device_mesh import init_device_mesh

from hpctrain import Group
from hpctrain.collectives import node_collectives
from hpctrain.compat.torch_distributed.torch_process_group import HpctrainProcessGroup
from hpctrain.compat.torch_distributed.torch_rendezvous import background, meet_at_store

PIECE_BYTES = 1 << 18  # so that memories are used anew
LONG = 300_007  # of float32: several pieces, and no multiple of anything
DTYPES = (
    torch.bool,
    torch.uint8,
    torch.int32,
    torch.int64,
    torch.float16,
    torch.bfloat16,
    torch.float32,
    torch.float64,
    torch.complex64,
)
OPS = {"SUM": torch.sum, "AVG": torch.mean, "PRODUCT": torch.prod, "MIN": torch.amin, "MAX": torch.amax}


@pytest.fixture(autouse=True, scope="module")
def process_group(group: Group) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node_collectives, "PIECE_BYTES", PIECE_BYTES)
        with process_group_of(group):
            yield


def lengths_for(dtype: torch.dtype) -> tuple[int, ...]:
    """Long tensors go the same way whatever they hold, but for half precision."""
    return (5, LONG) if dtype in (torch.float32, torch.bfloat16) else (5,)


def of_rank(rank: int, *shape: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Small whole numbers: what becomes of them is exact in every dtype."""
    return torch.randint(1, 4, shape, generator=torch.Generator().manual_seed(rank)).to(dtype)


def of_all(*shape: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.stack([of_rank(rank, *shape, dtype=dtype) for rank in range(dist.get_world_size())])


def combined(name: str, tensors: torch.Tensor) -> torch.Tensor:
    """By torch in one process: of booleans as of whole numbers, an average of integers rounded towards zero."""
    wide = tensors.to(torch.complex128 if tensors.is_complex() else torch.float64)
    return OPS[name](wide, 0).to(tensors.dtype)


def test_ranks(group: Group) -> None:
    assert (dist.get_rank(), dist.get_world_size(), dist.get_backend()) == (group.rank, group.size, "hpctrain")


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_reductions(dtype: torch.dtype) -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    for name, length in product(OPS, lengths_for(dtype)):
        if (dtype.is_complex and name not in ("SUM", "AVG")) or (dtype == torch.bool and name == "AVG"):
            continue
        op = getattr(dist.ReduceOp, name)
        expected = combined(name, of_all(length, dtype=dtype))
        own = of_rank(rank, length, dtype=dtype)
        dist.all_reduce(own, op)
        torch.testing.assert_close(own, expected)
        own = of_rank(rank, length, dtype=dtype)
        dist.reduce(own, size - 1, op)
        torch.testing.assert_close(own, expected if rank == size - 1 else of_rank(rank, length, dtype=dtype))
        whole = of_rank(rank, length * size, dtype=dtype)
        expected = combined(name, of_all(length * size, dtype=dtype))[rank * length :][:length]
        part = whole.new_empty(length)
        dist.reduce_scatter(part, list(whole.chunk(size)), op)
        torch.testing.assert_close(part, expected)
        dist.reduce_scatter_tensor(whole[rank * length :][:length], whole, op)  # in place
        torch.testing.assert_close(whole[rank * length :][:length], expected)


@pytest.mark.parametrize("factor", [0.5, 0.25, torch.tensor(2.0)], ids=str)
def test_sums_that_are_scaled(factor: Any) -> None:
    """As FSDP asks for after `set_gradient_divide_factor`."""
    for length in (5, LONG):
        own = of_rank(dist.get_rank(), length)
        dist.all_reduce(own, dist._make_nccl_premul_sum(factor))
        torch.testing.assert_close(own, of_all(length).sum(0) * factor)


def test_bitwise_reductions() -> None:
    everyones = of_all(7, dtype=torch.int32)
    for name, function in {"BAND": torch.bitwise_and, "BOR": torch.bitwise_or, "BXOR": torch.bitwise_xor}.items():
        own, expected = everyones[dist.get_rank()].clone(), everyones[0]
        for other in everyones[1:]:
            expected = function(expected, other)
        dist.all_reduce(own, getattr(dist.ReduceOp, name))
        assert torch.equal(own, expected)


@pytest.mark.parametrize("dtype", [*DTYPES, torch.float8_e4m3fn], ids=str)
def test_what_moves_as_it_is(dtype: torch.dtype) -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    for length in lengths_for(dtype):
        everyones = of_all(length, dtype=dtype)
        own = everyones[rank].clone()
        dist.broadcast(own, size - 1)
        assert _same(own, everyones[-1])
        own = everyones[rank].clone()
        gathered = [torch.empty_like(own) for _ in range(size)]
        dist.all_gather(gathered, own)
        assert all(map(_same, gathered, everyones))
        whole = own.new_empty(size, length)
        dist.all_gather_into_tensor(whole, own)
        assert _same(whole, everyones)
        gathered = [torch.empty_like(own) for _ in range(size)] if rank == size - 1 else None
        dist.gather(own, gathered, size - 1)
        assert gathered is None or all(map(_same, gathered, everyones))
        received = torch.empty_like(own)
        dist.scatter(received, list(everyones) if rank == 0 else None, 0)
        assert _same(received, everyones[rank])
        exchanged = [torch.empty_like(own) for _ in range(size)]
        dist.all_to_all(exchanged, [everyones[(rank + other) % size] for other in range(size)])
        assert all(_same(exchanged[other], everyones[(rank + other) % size]) for other in range(size))


@pytest.mark.parametrize("by_messages", [False, True])
def test_gather_into_one_tensor(group: Group, by_messages: bool) -> None:
    """By the method, which older versions of torch have no function for."""
    ranks: Any = process_group_by_messages(group) if by_messages and group.size > 1 else dist.group.WORLD
    opts = dist.GatherOptions()
    for root, length in product((0, group.size - 1), (0, 5, LONG)):
        opts.rootRank = root
        whole = torch.zeros(length, group.size).t()
        ranks.gather_single(whole, of_rank(group.rank, length), opts).wait()
        assert torch.equal(whole, of_all(length) * (group.rank == root))
    with pytest.raises((ValueError, dist.DistBackendError), match=r"the output has 1 elements, but must have"):
        ranks.gather_single(torch.empty(1), torch.ones(2), opts).wait()
    if ranks is not dist.group.WORLD:
        ranks.shutdown()


def _same(ours: torch.Tensor, expected: torch.Tensor) -> bool:
    return torch.equal(ours.contiguous().view(torch.uint8), expected.contiguous().view(torch.uint8))


@pytest.mark.mpi(min_size=2)
def test_the_profiler_shows_operations_until_they_are_complete() -> None:
    rank, word = dist.get_rank(), torch.ones(1)
    with torch.profiler.profile() as profile:
        if rank == 1:
            dist.recv(word, 0)
        work = dist.all_reduce(torch.ones(3), async_op=True)
        if rank == 0:
            dist.send(word, 1)  # which rank 1 needs before it takes part
        assert work is not None
        work.wait()
    spans = {event.name: event.time_range for event in profile.events() if event.name.startswith("hpctrain:")}
    assert rank > 0 or spans["hpctrain:all_reduce"].end > spans["hpctrain:send"].start


def test_uneven_parts() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    gathered = [torch.empty(other, 2) for other in range(size)]
    dist.all_gather(gathered, of_rank(rank, rank, 2))
    assert all(torch.equal(part, of_rank(other, other, 2)) for other, part in enumerate(gathered))
    sizes = [[(source + 2 * dest) % 3 for dest in range(size)] for source in range(size)]  # rows for each other
    rows = [of_rank(source, sum(sizes[source]), 2).split(sizes[source]) for source in range(size)]
    incoming = [sizes[source][rank] for source in range(size)]
    output = torch.empty(sum(incoming), 2)
    dist.all_to_all_single(output, torch.cat(rows[rank]), incoming, sizes[rank])
    assert torch.equal(output, torch.cat([of_source[rank] for of_source in rows]))


def test_strided_and_lazy_tensors() -> None:
    """And ones that begin at any byte, as those mapped from a file."""
    rank = dist.get_rank()
    unaligned = torch.zeros(25, dtype=torch.uint8).numpy()[1:].view(np.float64)
    unaligned[:] = rank
    unaligned = torch.from_numpy(unaligned)
    dist.broadcast(unaligned, dist.get_world_size() - 1)
    assert unaligned.eq(dist.get_world_size() - 1).all()
    dist.all_reduce(unaligned)
    assert unaligned.eq(dist.get_world_size() * (dist.get_world_size() - 1)).all()
    everyones = of_all(6, 5, dtype=torch.complex64) * (1 + 2j)
    strided = everyones[rank].clone().t()
    dist.all_reduce(strided)
    assert torch.equal(strided, everyones.sum(0).t())
    gathered = [torch.empty(5, 6).t() for _ in everyones]
    dist.all_gather(gathered, of_rank(rank, 12, 5)[::2])
    assert all(torch.equal(part, of_rank(other, 12, 5)[::2]) for other, part in enumerate(gathered))


def test_messages() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    ahead, behind = (rank + 1) % size, (rank - 1) % size
    for length in (0, 3, LONG):
        received = [torch.empty(length) for _ in range(2)]
        sent = [dist.isend(of_rank(rank, length) + tag, ahead, tag=tag) for tag in range(2)]
        arrivals = [dist.irecv(received[tag], behind, tag=tag) for tag in (1, 0)]
        for work in (*arrivals, *sent):
            assert work is not None
            work.wait()
        assert all(torch.equal(received[tag], of_rank(behind, length) + tag) for tag in range(2))
    received = [torch.empty(2)]
    operations = [dist.P2POp(dist.irecv, received[0], behind), dist.P2POp(dist.isend, of_rank(rank, 2), ahead)]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    assert torch.equal(received[0], of_rank(behind, 2))


@pytest.mark.mpi(min_size=2)
def test_a_message_from_whoever_is_first() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    if rank == 0:
        received = {}
        for _ in range(2 * (size - 1)):
            tensor = torch.empty(4)
            source = dist.recv(tensor)
            received.setdefault(source, []).append(tensor)
        assert sorted(received) == list(range(1, size))
        for source, tensors in received.items():
            assert all(torch.equal(tensor, of_rank(source, 4) + turn) for turn, tensor in enumerate(tensors))
    else:
        for turn in range(2):
            dist.send(of_rank(rank, 4) + turn, 0)
    dist.barrier()
    if rank == 0:  # a receive from a certain rank takes up what was begun for any
        tensor = torch.empty(3)
        dist.recv(tensor, 1)
        assert torch.equal(tensor, of_rank(1, 3))
    elif rank == 1:
        dist.send(of_rank(1, 3), 0)


def test_asynchronous_calls_go_on_by_themselves() -> None:
    lengths = (3, LONG, 17, 1)
    tensors = [of_rank(dist.get_rank(), length) for length in lengths]
    works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
    futures = [work.get_future() for work in works]
    end = time.perf_counter() + 60
    while not all(future.done() for future in futures):  # nobody waits
        assert time.perf_counter() < end
        time.sleep(1e-4)
    for length, tensor, work in zip(lengths, tensors, works, strict=True):
        assert work.is_completed()
        assert work.is_success()
        assert work.result()[0] is tensor
        assert torch.equal(tensor, of_all(length).sum(0))


def test_a_callback_may_wait_for_another_collective() -> None:
    def again(future: torch.futures.Future[list[torch.Tensor]]) -> torch.Tensor:
        (tensor,) = future.value()
        return dist.all_reduce(tensor, async_op=True).get_future().wait()[0]

    works = [dist.all_reduce(torch.ones(2) * scale, async_op=True) for scale in range(1, 4)]
    for scale, work in enumerate(works, 1):
        assert work.get_future().then(again).wait().tolist() == [scale * dist.get_world_size() ** 2] * 2


def process_group_by_messages(group: Group) -> HpctrainProcessGroup:
    """Of all ranks, on two nodes. Its messages are its own: a receive may be left over where a rank has left."""
    apart = Group(SeveralNodes(group.comm.split(0)))
    return HpctrainProcessGroup(apart, background(), timedelta(seconds=60), "hpctrain")


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("by_messages", [False, True])
def test_callbacks_that_ranks_run_at_different_times(group: Group, by_messages: bool) -> None:
    """What they start is told from what the main thread starts, though only the numbers differ."""
    rank, size = group.rank, group.size
    ranks: Any = dist.group.WORLD
    if by_messages:
        ranks = process_group_by_messages(group)
    main_thread_is_ahead = threading.Event()

    def double(futures: torch.futures.Future[list[torch.futures.Future[list[torch.Tensor]]]]) -> torch.Tensor:
        (future,) = futures.value()
        assert rank or main_thread_is_ahead.wait(60)
        return ranks.allreduce([2 * future.value()[0]]).get_future().wait()[0]

    if rank:
        group.barrier()
    work = ranks.allreduce([torch.ones(3)])
    if rank:
        work.wait()  # so that torch runs callbacks at once; on rank 0 they run in another thread, later
    followed = work.get_future().then(lambda future: future.value())
    doubled = torch.futures.collect_all([followed]).then(double)
    if rank == 0:
        group.barrier()
    own = torch.ones(3)
    other = ranks.allreduce([own])
    main_thread_is_ahead.set()
    assert doubled.wait().tolist() == [2 * size * size] * 3
    other.wait()
    assert own.tolist() == [size] * 3
    if by_messages:
        ranks.shutdown()


def test_callbacks_of_other_groups() -> None:
    """Those of one are told apart, those of two cannot be."""
    size = dist.get_world_size()
    first, second, ranks = (dist.new_group() for _ in range(3))

    def again(future: torch.futures.Future[list[torch.Tensor]]) -> torch.Tensor:
        return dist.all_reduce(future.value()[0], group=ranks, async_op=True).get_future().wait()[0]

    futures = [dist.all_reduce(torch.ones(1), group=part, async_op=True).get_future() for part in (first, second)]
    assert futures[0].then(again).wait() == size**2
    with pytest.raises(RuntimeError, match=r"callbacks of futures of two other process groups"):
        futures[1].then(again).wait()
    for part in (first, second, ranks):
        dist.destroy_process_group(part)


@pytest.mark.parametrize("is_known_to_numpy", [False, True])
def test_buckets_of_ddp_are_added_up_where_they_lie(is_known_to_numpy: bool) -> None:
    """But for those whose memory NumPy knows by its address, here that of rank 0."""
    rank, size, width = dist.get_rank(), dist.get_world_size(), LONG // 100
    model = torch.nn.Linear(width, 100, bias=False)
    wrapped = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    arrays = []
    for step in range(5):
        model.zero_grad()
        wrapped(of_rank(step * size + rank, 2, width)).sum().backward()
        expected = torch.stack([of_rank(step * size + other, 2, width).sum(0) for other in range(size)]).mean(0)
        assert model.weight.grad is not None
        torch.testing.assert_close(model.weight.grad, expected.expand(100, width))
        if is_known_to_numpy and rank == 0 and step:  # the first step has buckets of its own
            arrays.append(model.weight.grad.numpy())
            assert (arrays[0] == arrays[-1]).all()
    assert model.weight.grad is not None
    assert model.weight.grad.is_shared() != bool(arrays)


def test_buckets_of_ddp_leave_half_of_the_open_files() -> None:
    rank, size, num_buckets = dist.get_rank(), dist.get_world_size(), 12
    model = torch.nn.Module()
    model.weights = torch.nn.ParameterList(torch.zeros(PIECE_BYTES // 4 + 1) for _ in range(num_buckets))
    model.forward = lambda factor: sum(factor * weights.sum() for weights in model.weights)
    wrapped = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.1, gradient_as_bucket_view=True)
    gc.collect()
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (2 * (len(os.listdir("/proc/self/fd")) + 4), limits[1]))
    try:
        for _ in range(4):
            model.zero_grad()
            wrapped(float(rank)).backward()
            for weights in model.weights:
                torch.testing.assert_close(weights.grad, torch.full_like(weights, (size - 1) / 2))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert 0 < sum(weights.grad.is_shared() for weights in model.weights) < num_buckets


def test_a_thread_without_frames_of_python() -> None:
    """As those of autograd for GPUs, in which DDP calls."""
    own, end = torch.ones(1), time.perf_counter() + 10
    _thread.start_new_thread(dist.group.WORLD.allreduce, ([own],))
    while own != dist.get_world_size() and time.perf_counter() < end:
        time.sleep(1e-3)
    assert own == dist.get_world_size()


def test_several_tensors_together() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    shapes = (3,), (LONG,), (2, 2)
    tensors = [of_rank(rank, *shape) for shape in shapes]
    with dist.distributed_c10d._coalescing_manager():
        for tensor in tensors:
            dist.all_reduce(tensor)
    assert all(torch.equal(tensor, of_all(*shape).sum(0)) for tensor, shape in zip(tensors, shapes, strict=True))
    outputs = [torch.empty(size, *shape) for shape in shapes]
    with dist.distributed_c10d._coalescing_manager(async_ops=True) as works:
        for output, shape in zip(outputs, shapes, strict=True):
            dist.all_gather_into_tensor(output, of_rank(rank, *shape))
    works.wait()
    assert all(torch.equal(output, of_all(*shape)) for output, shape in zip(outputs, shapes, strict=True))
    parts = [torch.empty(2), torch.empty(3)]
    with dist.distributed_c10d._coalescing_manager():
        for part in parts:
            dist.reduce_scatter_tensor(part, torch.ones(size * len(part)))
    assert [part.tolist() for part in parts] == [[size] * 2, [size] * 3]


def test_groups_of_some_ranks() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    for ranks in ([0], list(range(0, size, 2)), list(range(size - 1, -1, -1))):
        for members_only in (False, True):
            if members_only and rank not in ranks:
                continue
            part = dist.new_group(ranks, use_local_synchronization=members_only)
            if rank in ranks:
                own = of_rank(rank, 3)
                dist.all_reduce(own, group=part)
                assert torch.equal(own, torch.stack([of_rank(other, 3) for other in ranks]).sum(0))
                dist.broadcast(own, ranks[-1], group=part)
                dist.destroy_process_group(part)


def test_objects() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    gathered = [None] * size
    dist.all_gather_object(gathered, {"rank": rank, "text": "x" * rank})
    assert gathered == [{"rank": other, "text": "x" * other} for other in range(size)]
    objects = [rank, "own"]
    dist.broadcast_object_list(objects, size - 1)
    assert objects == [size - 1, "own"]
    received = [None]
    dist.scatter_object_list(received, [[other] for other in range(size)] if rank == 0 else None, 0)
    assert received == [[rank]]


def test_functional_collectives_and_meshes() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    mesh = init_device_mesh("cpu", (1, size), mesh_dim_names=("outer", "inner"))
    inner = mesh.get_group("inner")
    own = of_rank(rank, 2 * size, 3)
    assert torch.equal(functional.all_reduce(own, "sum", inner), of_all(2 * size, 3).sum(0))
    assert torch.equal(functional.all_gather_tensor(own, 0, inner), torch.cat(list(of_all(2 * size, 3))))
    scattered = functional.reduce_scatter_tensor(own, "avg", 0, inner)
    torch.testing.assert_close(scattered + 0, of_all(2 * size, 3).mean(0)[2 * rank : 2 * rank + 2])
    exchanged = functional.all_to_all_single(own, None, None, inner)
    assert torch.equal(exchanged + 0, of_all(2 * size, 3)[:, 2 * rank : 2 * rank + 2].flatten(0, 1))
    assert torch.equal(functional.broadcast(own, 0, inner) + 0, of_rank(0, 2 * size, 3))


@pytest.mark.mpi(min_size=2)
def test_differences_are_told_to_all_ranks() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    with pytest.raises(
        dist.DistBackendError, match=r"rank 0: all_reduce \(SUM\) of 3 float32; ranks? 1.*: .* of 4 float32"
    ):
        dist.all_reduce(torch.ones(4 if rank else 3))
    with pytest.raises(dist.DistBackendError, match=r"float32.*int32"):
        dist.all_reduce(torch.ones(3, dtype=torch.int32 if rank else torch.float32))
    with pytest.raises(dist.DistBackendError, match=r"all_reduce.*barrier"):
        dist.barrier() if rank else dist.all_reduce(torch.ones(1))
    own = torch.ones(1)
    dist.all_reduce(own)
    assert own == size
    with pytest.raises((ValueError, dist.DistBackendError), match=r"the output has 5 elements, but must have"):
        dist.all_gather_into_tensor(torch.empty(size * 2 if rank else 5), torch.empty(2))
    with pytest.raises(dist.DistBackendError, match=r"rank 0 has 4 bytes for rank 1, which expects 8"):
        dist.all_to_all(list(torch.empty(size, 2 if rank else 1)), list(torch.empty(size, 1)))
    if rank == 0:
        dist.send(torch.ones(3), 1)
    elif rank == 1:
        with pytest.raises(dist.DistBackendError, match=r"rank 0 has sent 12 bytes of .*float32"):
            dist.recv(torch.ones(2), 0)
    own = torch.ones(1)
    dist.all_reduce(own)
    assert own == size


def test_what_cannot_be_is_refused() -> None:
    with pytest.raises(ValueError, match=r"no order|need"):
        dist.all_reduce(torch.ones(2), dist.ReduceOp.BAND)
    with pytest.raises(ValueError, match=r"on meta"):
        dist.all_reduce(torch.ones(2, device="meta"))
    with pytest.raises(ValueError, match=r"tags are 0 to"):
        dist.isend(torch.ones(2), dist.get_rank(), tag=1 << 20)
    with pytest.raises(ValueError, match=r"initialize the default process group twice"):
        dist.init_process_group("hpctrain")
    dist.barrier()


@pytest.mark.mpi(min_size=2)
def test_a_rank_that_does_not_come() -> None:
    short = dist.new_group(timeout=timedelta(seconds=0.2))
    if dist.get_rank() == 0:
        with pytest.raises(dist.DistBackendError, match=r"all_reduce: Timed out waiting 200ms"):
            dist.all_reduce(torch.ones(1), group=short)
    dist.barrier()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("milliseconds", [0, 50])
def test_a_monitored_barrier_has_its_own_timeout(milliseconds: int) -> None:
    part = dist.new_group()
    part.monitored_barrier(timedelta(seconds=60), wait_all_ranks=True)
    if dist.get_rank() == 0:
        with pytest.raises(dist.DistBackendError, match=rf"barrier: Timed out waiting {milliseconds}ms"):
            part.monitored_barrier(timedelta(milliseconds=milliseconds))
    dist.barrier()
    dist.destroy_process_group(part)


@pytest.mark.mpi(min_size=2)
def test_a_rank_that_has_left() -> None:
    part = dist.new_group()
    if dist.get_rank() == 0:
        with pytest.raises(dist.DistBackendError, match=r"rank 0: all_reduce.*; ranks? 1.*: nothing: it has destroyed"):
            dist.all_reduce(torch.ones(1), group=part)
    dist.destroy_process_group(part)


def test_a_group_that_was_destroyed() -> None:
    """DDP keeps it, and would wait for ranks that do not answer any more."""
    part = dist.new_group()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1), process_group=part)
    dist.destroy_process_group(part)
    if dist.get_rank() == 0:
        with pytest.raises(dist.DistBackendError, match=r"all_reduce: this rank has destroyed the process group"):
            model(torch.ones(1, 2)).sum().backward()
        with pytest.raises(dist.DistBackendError, match=r"send: this rank has destroyed the process group"):
            part.send([torch.ones(1)], 0)


@pytest.mark.mpi(min_size=2)
def test_a_message_from_a_rank_that_has_left() -> None:
    """What it has sent before still comes."""
    part = dist.new_group()
    if dist.get_rank() == 0:
        received = torch.empty(LONG)
        dist.recv(received, 1, part)
        assert torch.equal(received, of_rank(1, LONG))
        for source in (1, None):
            with pytest.raises(dist.DistBackendError, match=r"recv: ranks? 1.* left the process group"):
                dist.recv(received, source, part)
    elif dist.get_rank() == 1:
        dist.isend(of_rank(1, LONG), 0, part)
    dist.destroy_process_group(part)


@pytest.mark.mpi(min_size=2)
def test_a_message_from_a_rank_of_another_node_that_has_left(group: Group) -> None:
    by_messages = process_group_by_messages(group)
    if group.rank == 1:
        by_messages.send([torch.ones(3)], 0).wait()
        by_messages.leave()
    elif group.rank == 0:
        received = torch.empty(3)
        by_messages.recv([received], 1).wait()
        assert received.tolist() == [1] * 3
        with pytest.raises(dist.DistBackendError, match=r"recv: rank 1.* left the process group"):
            by_messages.recv([received], 1).wait()
    by_messages.shutdown()


@pytest.mark.mpi(min_size=2)
def test_a_rank_that_has_left_without_what_a_callback_starts() -> None:
    """Ranks have come with different collectives, and none has started what the others have."""
    part = dist.new_group()
    future = dist.all_reduce(torch.ones(1), group=part, async_op=True).get_future()
    if dist.get_rank() == 0:
        with pytest.raises(RuntimeError, match=r"rank 0: all_reduce .* of 2 float32; ranks? 1.*: "):
            future.then(lambda _: dist.all_reduce(torch.ones(2), group=part)).wait()
    else:
        future.wait()
        dist.all_reduce(torch.ones(1), group=part, async_op=True)
    dist.destroy_process_group(part)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.bool], ids=str)
def test_ranks_on_several_nodes(group: Group, dtype: torch.dtype) -> None:
    """By messages: the same numbers as through shared memory."""
    by_messages = process_group_by_messages(group)
    rank, size = group.rank, group.size
    for length in (5, LONG):
        own, ours = of_rank(rank, length, dtype=dtype), of_rank(rank, length, dtype=dtype)
        dist.all_reduce(own)
        by_messages.allreduce([ours]).wait()
        assert torch.equal(ours, own)
        whole = of_rank(rank, length * size, dtype=dtype)
        part = whole.new_empty(length)
        by_messages.reduce_scatter_single(part, whole).wait()
        torch.testing.assert_close(part, combined("SUM", of_all(length * size, dtype=dtype))[rank * length :][:length])
        gathered = whole.new_empty(size * length)
        by_messages.all_gather_single(gathered, of_rank(rank, length, dtype=dtype)).wait()
        assert torch.equal(gathered, of_all(length, dtype=dtype).flatten())
        by_messages.broadcast([part], dist.BroadcastOptions()).wait()
        received = torch.empty_like(whole)
        by_messages.all_to_all_single(received, whole, [], []).wait()
        assert torch.equal(received, of_all(length * size, dtype=dtype)[:, rank * length :][:, :length].flatten())
    with pytest.raises(dist.DistBackendError, match=r"0: all_reduce \(SUM\) of 1 float32; ranks? 1"):
        by_messages.allreduce([torch.ones(min(rank, 1) + 1)]).wait()
    by_messages.barrier().wait()
    by_messages.shutdown()


@pytest.mark.mpi(min_size=2)
def test_ranks_of_several_nodes_share_a_store(group: Group) -> None:
    apart = Group(SeveralNodes(group.comm))
    store, rank, size = meet_at_store(apart)
    store.set(f"rank {rank}", "here")
    assert [store.get(f"rank {other}") for other in range(size)] == [b"here"] * size
    group.barrier()  # which rank 0 serves until then
    apart.close()
