"""`hpctrain.compat.horovod` means what Horovod's documentation says, on any number of ranks."""

from __future__ import annotations

import os
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from support.several_nodes import NodesOfOne

import hpctrain.compat.horovod as hvd
from hpctrain import Group
from hpctrain.collectives import node_collectives
from hpctrain.compat.horovod.adasum import adasum

LONG = 300_001  # more than what travels together with others, and several pieces of it
PIECE_BYTES = 1 << 18
HALVES = torch.float16, torch.bfloat16
DTYPES = torch.uint8, torch.int32, torch.int64, torch.float16, torch.bfloat16, torch.float32, torch.float64


@pytest.fixture(autouse=True, scope="module")
def ranks(group: Group) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node_collectives, "PIECE_BYTES", PIECE_BYTES)
        hvd.init(comm=group)
        yield
        hvd.shutdown()
    assert not hvd.is_initialized()


def of_rank(rank: int, *shape: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Small whole numbers: sums over ranks are exact in every dtype."""
    return torch.randint(1, 5, shape, generator=torch.Generator().manual_seed(rank)).to(dtype)


def of_all(*shape: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.stack([of_rank(rank, *shape, dtype=dtype) for rank in range(hvd.size())])


def layers() -> torch.nn.Sequential:
    torch.manual_seed(1)
    return torch.nn.Sequential(torch.nn.Linear(6, 5), torch.nn.Tanh(), torch.nn.Linear(5, 3)).double()


def inputs(rank: int, step: int) -> torch.Tensor:
    return torch.randn(4, 6, generator=torch.Generator().manual_seed(100 * step + rank)).double()


def loss_of(model: torch.nn.Module, rank: int, step: int) -> torch.Tensor:
    return model(inputs(rank, step)).square().mean()


def assert_same_weights(model: torch.nn.Module, expected: torch.nn.Module) -> None:
    for weight, other in zip(model.parameters(), expected.parameters(), strict=True):
        torch.testing.assert_close(weight, other, rtol=1e-12, atol=1e-14)


def test_ranks(group: Group) -> None:
    assert (hvd.rank(), hvd.size()) == (group.rank, group.size)
    assert (hvd.local_rank(), hvd.local_size()) == (group.local_rank, group.local_size)
    assert (hvd.cross_rank(), hvd.cross_size()) == (0, 1)
    assert hvd.is_homogeneous()
    assert hvd.mpi_enabled() == (group.comm.native is not None)
    assert [hvd.mpi_built(), hvd.gloo_built(), hvd.nccl_built()] == [True, False, 0]


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_allreduce(dtype: torch.dtype) -> None:
    own, everyones = of_rank(hvd.rank(), 3, 2, dtype=dtype), of_all(3, 2, dtype=dtype).double()
    kept = own.clone()
    expected = {
        "Sum": everyones.sum(0),
        "Average": everyones.sum(0) / hvd.size(),
        "Min": everyones.amin(0),
        "Max": everyones.amax(0),
        "Product": everyones.prod(0),
    }
    for name, result in expected.items():
        reduced = hvd.allreduce(own, op=getattr(hvd, name))
        assert reduced.dtype == dtype
        torch.testing.assert_close(reduced, result.to(dtype), rtol=1e-6, atol=0)
    assert torch.equal(own, kept)
    scaled = hvd.allreduce(own, op=hvd.Sum, prescale_factor=2.0, postscale_factor=0.5)
    assert torch.equal(scaled, everyones.sum(0).to(dtype))
    assert hvd.allreduce_(own, average=False) is own
    assert torch.equal(own, everyones.sum(0).to(dtype))


def test_averages_of_integers() -> None:
    """Rounded towards zero, and exact where float64 has no such number."""
    for number in (2**55 + 1, -(2**55) - 1):
        assert hvd.allreduce(torch.tensor([number])).item() == number
    assert hvd.allreduce(torch.tensor([-3 if hvd.rank() == 0 else 0])).item() == int(-3 / hvd.size())
    own = torch.tensor([2 if hvd.rank() == 0 else 1])  # whose mean is rounded only after it is scaled
    assert hvd.allreduce(own, postscale_factor=float(hvd.size())).item() == hvd.size() + 1


def test_ranks_submit_in_any_order() -> None:
    shapes = {"short": (3,), "empty": (0, 4), "long": (LONG,), "scalar": (), "strided": (7, 5)}
    own = {name: of_rank(hvd.rank(), *shape) for name, shape in shapes.items()}
    own["strided"] = own["strided"].t()
    names = list(shapes)
    turned = names[hvd.rank() :] + names[: hvd.rank()]
    handles = {name: hvd.allreduce_async(own[name], name=name, op=hvd.Sum) for name in turned}
    gathered = {
        name: hvd.allgather_async(own[name], name=f"gather {name}") for name in reversed(turned) if own[name].dim()
    }
    for name in names:
        everyones = of_all(*shapes[name])
        expected = everyones.sum(0)
        assert torch.equal(hvd.synchronize(handles[name]), expected.t() if name == "strided" else expected)
        assert hvd.poll(handles[name])
        if name in gathered:
            parts = [part.t() if name == "strided" else part for part in everyones]
            assert torch.equal(hvd.synchronize(gathered[name]), torch.cat(parts))


def test_groups_of_tensors() -> None:
    shapes = (3,), (LONG,), (2, 2)
    own = [of_rank(hvd.rank(), *shape) for shape in shapes]
    sums = [of_all(*shape).sum(0) for shape in shapes]
    assert all(map(torch.equal, hvd.grouped_allreduce(own, op=hvd.Sum), sums))
    gathered = hvd.grouped_allgather(own)
    assert isinstance(gathered, tuple)  # as in Horovod
    assert all(map(torch.equal, gathered, [torch.cat(list(of_all(*shape))) for shape in shapes]))
    assert all(map(torch.equal, hvd.synchronize(hvd.grouped_allreduce_async_(own, op=hvd.Sum)), sums))
    assert all(map(torch.equal, own, sums))


@pytest.mark.parametrize("dtype", [*HALVES, torch.bool, torch.int64, torch.float64], ids=str)
def test_what_moves_as_it_is(dtype: torch.dtype) -> None:
    rank, size = hvd.rank(), hvd.size()
    gathered = hvd.allgather(of_rank(rank, rank + 1, 2, dtype=dtype))
    assert torch.equal(gathered, torch.cat([of_rank(other, other + 1, 2, dtype=dtype) for other in range(size)]))
    assert torch.equal(hvd.broadcast(of_rank(rank, 4, dtype=dtype), size - 1), of_rank(size - 1, 4, dtype=dtype))
    splits = torch.tensor([(rank + other) % 3 for other in range(size)], dtype=torch.int32)
    rows, received = hvd.alltoall(of_rank(rank, 3 * size, 2, dtype=dtype), splits)
    expected = []
    for other in range(size):
        counts = [(other + to) % 3 for to in range(size)]
        start = sum(counts[:rank])
        expected.append(of_rank(other, 3 * size, 2, dtype=dtype)[start : start + counts[rank]])
    assert torch.equal(rows, torch.cat(expected))
    assert received.tolist() == [len(part) for part in expected]
    own = of_rank(rank, size, dtype=dtype)
    assert torch.equal(hvd.alltoall(own), of_all(size, dtype=dtype)[:, rank])
    assert hvd.alltoall(own, [1] * size)[1].dtype == torch.int32


def test_reducescatter() -> None:
    num_rows = 2 * hvd.size() + 1  # the first rank gets one more
    start = 2 * hvd.rank() + min(hvd.rank(), 1)
    block = slice(start, start + 2 + (hvd.rank() == 0))
    own, total = of_rank(hvd.rank(), num_rows, 3), of_all(num_rows, 3).sum(0)
    assert torch.equal(hvd.reducescatter(own, op=hvd.Sum), total[block])
    torch.testing.assert_close(hvd.reducescatter(own, prescale_factor=3.0), 3 * total[block] / hvd.size())
    assert torch.equal(hvd.grouped_reducescatter([own, own], op=hvd.Max)[1], of_all(num_rows, 3).amax(0)[block])


def test_gradients_flow_through() -> None:
    rank, size = hvd.rank(), hvd.size()

    def gradient(call: Callable[[torch.Tensor], torch.Tensor]) -> torch.Tensor:
        own = of_rank(rank, size, 2).requires_grad_()
        (call(own) * (rank + 1)).sum().backward()
        assert own.grad is not None
        return own.grad

    ones, total = torch.ones(size, 2), size * (size + 1) / 2
    assert torch.equal(gradient(lambda own: hvd.allreduce(own, op=hvd.Sum)), ones * total)
    torch.testing.assert_close(gradient(hvd.allreduce), ones * total / size)
    torch.testing.assert_close(gradient(hvd.allgather), ones * total / size)
    torch.testing.assert_close(gradient(lambda own: hvd.broadcast(own, 0)), ones * (rank == 0) * total / size)
    assert torch.equal(gradient(hvd.alltoall), torch.arange(1.0, size + 1)[:, None] * ones)
    assert torch.equal(gradient(hvd.reducescatter), torch.arange(1.0, size + 1)[:, None] * ones)


@pytest.mark.mpi(min_size=2)
def test_what_does_not_belong_together_is_refused_on_every_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpctrain.compat.horovod.negotiation._STUCK_SECONDS", 0.1)
    thread = threading.Thread(target=hvd.barrier)
    thread.start()
    thread.join()  # it has submitted something, and will not do so again
    rank, size = hvd.rank(), hvd.size()
    calls: dict[str, Callable[[], Any]] = {
        r"is not the same on all ranks: rank 0: float32 \(1\)": lambda: hvd.allreduce(torch.ones(rank + 1)),
        "int32": lambda: hvd.allreduce(torch.ones(1, dtype=torch.int32 if rank else torch.float32)),
        "op=Sum": lambda: hvd.allreduce(torch.ones(1), op=hvd.Sum if rank else hvd.Max),
        r"\(any, 1\)": lambda: hvd.allgather(torch.ones(1, rank + 1)),
        "root_rank=1": lambda: hvd.broadcast(torch.ones(1), min(rank, 1)),
        "all ranks wait for others: for allreduce.one, which only rank 0 submitted; broadcast.one, which": lambda: (
            hvd.broadcast(torch.ones(1), 0, "one") if rank else hvd.allreduce(torch.ones(1), name="one")
        ),
        f"at most {size}": lambda: hvd.alltoall(torch.ones(size), [2] * size if rank == 0 else [1] * size),
        r"pickle.*lambda": lambda: hvd.broadcast_object(lambda: None),
    }
    for words, call in calls.items():
        with pytest.raises((hvd.HorovodInternalError, ValueError), match=words):
            call()
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum) == size


def test_a_name_is_submitted_once() -> None:
    """For each kind of operation."""
    hvd.barrier()
    if hvd.size() > 1 and hvd.rank() == 0:
        handle = hvd.allreduce_async(torch.ones(2), name="twice", op=hvd.Sum)
        with pytest.raises(ValueError, match=r"allreduce\.twice was already submitted"):
            hvd.allreduce_async(torch.ones(2), name="twice")
    gathered = hvd.allgather_async(torch.ones(2), name="twice")
    hvd.barrier()
    if hvd.size() == 1 or hvd.rank() > 0:
        handle = hvd.allreduce_async(torch.ones(2), name="twice", op=hvd.Sum)
    assert hvd.synchronize(handle).tolist() == [hvd.size()] * 2
    assert len(hvd.synchronize(gathered)) == 2 * hvd.size()


def test_when_a_name_is_free_again() -> None:
    """It does not depend on the speed of the ranks."""
    kept = hvd.allreduce_async(torch.ones(2), name="kept")
    hvd.barrier()  # it has begun
    hvd.allreduce_async(torch.ones(2), name="dropped")
    time.sleep(0.05)
    for name in ("kept", "dropped"):
        with pytest.raises(ValueError, match=f"{name} was already submitted"):
            hvd.allreduce_async(torch.ones(2), name=name)
    hvd.synchronize(kept)
    for name in ("kept", "dropped"):
        polled = hvd.allreduce_async(torch.ones(2), name=name, op=hvd.Sum)
        while not hvd.poll(polled):
            time.sleep(1e-3)
        assert hvd.allreduce(torch.ones(2), name=name, op=hvd.Sum).tolist() == [hvd.size()] * 2
        under_way = hvd.allreduce_async(torch.ones(2), name=name)
        assert hvd.poll(polled)
        with pytest.raises(ValueError, match=f"{name} was already submitted"):
            hvd.allreduce_async(torch.ones(2), name=name)
        hvd.synchronize(under_way)


def test_join() -> None:
    """Rank r has r batches."""
    rank, size = hvd.rank(), hvd.size()
    for _ in range(2):
        for batch in range(rank):
            total = hvd.allreduce(torch.ones(3), op=hvd.Sum)
            assert total.tolist() == [size - 1 - batch] * 3
            torch.testing.assert_close(hvd.allreduce(torch.ones(LONG)), torch.full((LONG,), (size - 1 - batch) / size))
        if rank == size - 1 > 0:
            with pytest.raises(hvd.HorovodInternalError, match=r"rank \d has called join"):
                hvd.broadcast(torch.ones(1), 0)
        assert hvd.join() == size - 1


@pytest.mark.mpi(min_size=2)
def test_ranks_on_several_nodes(group: Group) -> None:
    """By messages: the same numbers as through shared memory."""
    hvd.shutdown()
    apart = Group(NodesOfOne(group.comm))
    hvd.init(comm=apart)
    test_ranks_submit_in_any_order()
    test_averages_of_integers()
    test_join()
    hvd.shutdown()
    apart.close()
    hvd.init(comm=group)


@pytest.mark.mpi(min_size=3)
def test_process_sets() -> None:
    rank, size = hvd.rank(), hvd.size()
    last = hvd.add_process_set([size - 1, 0])
    own = hvd.add_process_set(range(1))
    assert last.included() == (rank in (0, size - 1))
    assert (last.size(), hvd.global_process_set.size()) == (2, size)
    if last.included():
        assert last.rank() == int(rank > 0)
        total = hvd.allreduce(of_rank(rank, 3), op=hvd.Sum, process_set=last)
        assert torch.equal(total, of_rank(0, 3) + of_rank(size - 1, 3))
        assert hvd.broadcast_object(rank, size - 1, process_set=last) == size - 1
        assert hvd.allgather_object(rank, process_set=last) == [0, size - 1]
    else:
        with pytest.raises(ValueError, match=f"rank {rank} is not in it"):
            hvd.allreduce(torch.ones(1), process_set=last)
    with pytest.raises(ValueError, match="there is already a set of these ranks"):
        hvd.add_process_set([0])
    with pytest.raises(ValueError, match="must pass the same list of ranks"):
        hvd.add_process_set([rank])
    assert [hvd.remove_process_set(each) for each in (last, own)] == [True, True]
    assert [hvd.remove_process_set(each) for each in (last, hvd.global_process_set)] == [False, False]


@pytest.mark.mpi(min_size=2)
def test_a_rank_that_has_left(group: Group) -> None:
    if group.rank == 0:
        with pytest.raises(hvd.HorovodInternalError, match=r"alone: rank 1.* has called shutdown\(\), or ended"):
            hvd.allreduce(torch.ones(1), name="alone")
    hvd.shutdown()
    hvd.init(comm=group)


@pytest.mark.mpi(min_size=2)
def test_process_sets_of_init(group: Group) -> None:
    hvd.shutdown()
    first = hvd.ProcessSet([0])
    with pytest.raises(ValueError, match="there is already a set of these ranks"):
        hvd.init(comm=group, process_sets=[first, [0]])
    assert not hvd.is_initialized()
    with pytest.raises(hvd.HorovodInternalError, match="not been initialized"):
        hvd.allreduce(torch.ones(1))
    hvd.init(comm=group, process_sets=[first])
    others = hvd.ProcessSet(reversed(range(1, group.size)))
    hvd.init(process_sets=[first, others])
    assert [its.process_set_id for its in (hvd.global_process_set, first, others)] == [0, 1, 2]
    own = others if group.rank else first
    assert hvd.allgather_object(group.rank, process_set=own) == own.ranks
    assert all(map(hvd.remove_process_set, (first, others)))


@pytest.mark.needs_mpi
@pytest.mark.mpi(min_size=3)
def test_communicators_of_mpi4py(group: Group) -> None:
    """As the world, and as process sets, which differ from rank to rank."""
    from mpi4py import MPI

    everyone = MPI.COMM_WORLD.Create_group(MPI.COMM_WORLD.group.Incl(range(group.size)))
    odd = everyone.Split(group.rank % 2, -group.rank)
    hvd.shutdown()
    hvd.init(comm=odd, process_sets="dynamic")
    assert (hvd.rank(), hvd.size()) == (odd.rank, odd.size)
    assert hvd.allgather_object(group.rank) == odd.allgather(group.rank)
    hvd.shutdown()
    own = hvd.ProcessSet(odd)
    hvd.init([*range(group.size)], process_sets=[own, [0, 1]])
    alike = [rank for rank in range(group.size) if rank % 2 == group.rank % 2]
    assert (own.ranks, own.process_set_id) == (alike, 1 + group.rank % 2)
    assert hvd.allgather_object(group.rank, process_set=own) == alike
    hvd.shutdown()
    everyone.Free()
    odd.Free()
    hvd.init(comm=group)


OPTIONS: dict[str, dict[str, Any]] = {
    "plain": {},
    "sum": {"op": "Sum"},
    "divided before": {"gradient_predivide_factor": 2.0},
    "two groups": {"groups": 2},
    "two passes": {"backward_passes_per_step": 2},
}


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
def test_steps_are_those_of_one_process(options: dict[str, Any]) -> None:
    """Of one that has the batches of all ranks. All begin with the weights of rank 0."""
    passes = options.get("backward_passes_per_step", 1)
    model, serial = layers(), layers()
    with torch.no_grad():
        model[0].weight.add_(hvd.rank())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    how = {**options, "op": getattr(hvd, options.get("op", "Average"))}
    optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters(), **how)
    assert isinstance(optimizer, torch.optim.SGD)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    expected = torch.optim.SGD(serial.parameters(), lr=0.1, momentum=0.9)
    weight = 1 if "op" in options else 1 / hvd.size()
    for step in range(3):
        optimizer.zero_grad()
        expected.zero_grad()
        for batch in range(passes):
            loss_of(model, hvd.rank(), 10 * step + batch).backward()
            for rank in range(hvd.size()):
                (weight * loss_of(serial, rank, 10 * step + batch)).backward()
        optimizer.synchronize()
        for parameter, other in zip(model.parameters(), serial.parameters(), strict=True):
            torch.testing.assert_close(parameter.grad, other.grad, rtol=1e-12, atol=1e-14)
        with optimizer.skip_synchronize():
            optimizer.step()
        expected.step()
        scheduler.step()
        for group in expected.param_groups:
            group["lr"] *= 0.5
        assert_same_weights(model, serial)


def test_parameters_are_added_trained_later_and_frozen() -> None:
    """The steps stay those of one process."""
    model, serial = layers(), layers()
    optimizers = []
    for each in (model, serial):
        each[0].weight.requires_grad_(False)
        optimizers.append(torch.optim.SGD([each[0].weight, *each[2].parameters()], lr=0.1, momentum=0.9))
    optimizers[0] = hvd.DistributedOptimizer(optimizers[0])
    for step in range(5):
        for each, optimizer in zip((model, serial), optimizers, strict=True):
            optimizer.zero_grad()
            match step:
                case 1:
                    each[0].weight.requires_grad_()
                case 2:
                    optimizer.add_param_group({"params": [each[0].bias]})
                case 3:
                    each[2].weight.requires_grad_(False)
        loss_of(model, hvd.rank(), step).backward()
        for rank in range(hvd.size()):
            (loss_of(serial, rank, step) / hvd.size()).backward()
        for optimizer in optimizers:
            optimizer.step()
        assert_same_weights(model, serial)


def test_groups_that_ranks_list_in_another_order() -> None:
    """And in which one gradient is sparse."""
    torch.manual_seed(0)
    embedding, layer, other = torch.nn.Embedding(3, 3, sparse=True), torch.nn.Linear(3, 3), torch.nn.Linear(3, 3)
    parameters = [embedding.weight, layer.weight, other.weight]
    before = [parameter.detach().clone() for parameter in parameters]
    groups = [parameters[hvd.rank() % 3 :] + parameters[: hvd.rank() % 3]]
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(parameters, lr=1.0), groups=groups)
    (embedding(torch.tensor([1])).sum() + 2 * layer.weight.sum() + 3 * other.weight.sum()).backward()
    optimizer.step()
    changes = [was - its.detach() for was, its in zip(before, parameters, strict=True)]
    torch.testing.assert_close(changes[0], torch.tensor([0.0, 1.0, 0.0])[:, None].expand(3, 3))
    torch.testing.assert_close(changes[1:], [torch.full((3, 3), 2.0), torch.full((3, 3), 3.0)])


def test_small_gradients_of_any_layout_beside_a_large_one() -> None:
    """The small ones travel together. One is sparse, one is transposed, and one is missing on most ranks."""
    embedding = torch.nn.Embedding(3, 2, sparse=True)
    shapes = {"large": (200, 200), "transposed": (2, 3), "rare": (2,), "scalar": ()}
    weights = {name: torch.nn.Parameter(torch.zeros(shape).t()) for name, shape in shapes.items()}
    named = [*weights.items(), ("embedding", embedding.weight)]
    optimizer = torch.optim.SGD([weight for _, weight in named], lr=1.0)
    optimizer = hvd.DistributedOptimizer(optimizer, named, op=hvd.Sum)
    factors = {name: torch.arange(1.0, weight.numel() + 1).view(weight.shape) for name, weight in weights.items()}
    used = [name for name in weights if name != "rare" or hvd.rank() == 0]
    (sum((factors[name] * weights[name]).sum() for name in used) + embedding(torch.tensor([1])).sum()).backward()
    optimizer.synchronize()
    for name, weight in weights.items():
        assert torch.equal(weight.grad, factors[name] * (1 if name == "rare" else hvd.size()))
        assert weight.grad.stride() == weight.stride()
    assert embedding.weight.grad.is_sparse
    assert embedding.weight.grad.to_dense()[:, 0].tolist() == [0, hvd.size(), 0]


@pytest.mark.mpi(min_size=2)
def test_small_parameters_with_other_shapes_are_refused() -> None:
    """Even if they have the same number of weights together."""
    weights = [torch.nn.Parameter(torch.zeros(length)) for length in ((2, 3) if hvd.rank() else (3, 2))]
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(weights, lr=1.0))
    sum(weight.sum() for weight in weights).backward()
    with pytest.raises(hvd.HorovodInternalError, match="names and shapes of small parameters"):
        optimizer.step()


def test_a_step_after_fewer_passes() -> None:
    """Reduces what there is; nobody may drop the gradients of the first passes."""
    model, serial = layers(), layers()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), backward_passes_per_step=2)
    expected = torch.optim.SGD(serial.parameters(), lr=0.1)
    for passes in (1, 2):
        optimizer.op = hvd.Sum if passes == 2 else hvd.Average
        for batch in range(passes):
            loss_of(model, hvd.rank(), batch).backward()
            if batch == 0:
                with pytest.raises(AssertionError, match=r"between backward\(\) and step\(\)"):
                    optimizer.zero_grad()
            for rank in range(hvd.size()):
                (loss_of(serial, rank, batch) / (1 if passes == 2 else hvd.size())).backward()
        for each in (optimizer, expected):
            each.step()
            each.zero_grad()
        assert_same_weights(model, serial)


def test_an_optimizer_that_is_replaced_after_a_backward_pass() -> None:
    """Its gradients no longer use their names."""
    for _ in range(2):
        model = layers()
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters())
        loss_of(model, hvd.rank(), 0).backward()
        replaced = weakref.ref(optimizer)
        del optimizer
        assert replaced() is None  # without collecting cycles
        hvd.barrier()


def test_large_gradients_travel_while_backward_goes_on() -> None:
    model = layers()
    model[2] = torch.nn.Linear(model[2].in_features, 10_000, dtype=torch.float64)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters())
    last = model[2].bias
    means = [torch.autograd.grad(loss_of(model, rank, 0), last)[0] for rank in range(hvd.size())]
    hidden = model[0](inputs(hvd.rank(), 0))

    def wait_for_the_last_layer(_: torch.Tensor) -> None:  # backward() has not come to the first one
        assert model[0].weight.grad is None
        while not torch.allclose(last.grad, sum(means) / len(means), rtol=1e-12):
            os.sched_yield()

    hidden.register_hook(wait_for_the_last_layer)
    model[2](model[1](hidden)).square().mean().backward()
    optimizer.step()


def test_sparse_gradients() -> None:
    for as_dense in (False, True):
        torch.manual_seed(0)
        embedding = torch.nn.Embedding(6, 2, sparse=True)
        before = embedding.weight.detach().clone()
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(embedding.parameters(), lr=1.0), sparse_as_dense=as_dense)
        embedding(torch.tensor([0, hvd.rank() + 1, hvd.rank() + 1])).sum().backward()
        optimizer.step()
        counts = torch.zeros(6, 1)
        counts[0], counts[1 : hvd.size() + 1] = hvd.size(), 2
        torch.testing.assert_close(embedding.weight.detach(), before - counts / hvd.size())


def test_adasum() -> None:
    rank, size = hvd.rank(), hvd.size()
    orthogonal, parallel = torch.zeros(size), torch.arange(1.0, 6.0) * 1e-30  # whose squares are 0
    orthogonal[rank] = rank + 1.0
    assert hvd.allreduce(orthogonal, op=hvd.Adasum).tolist() == list(range(1, size + 1))
    mean = hvd.allreduce(parallel * (rank + 1), op=hvd.Adasum)
    torch.testing.assert_close(mean, parallel * (size + 1) / 2, rtol=1e-6, atol=0)
    model, alone = layers(), [layers() for _ in range(size)]
    start = [parameter.detach().clone() for parameter in model.parameters()]
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam(model.parameters()), model.named_parameters(), op=hvd.Adasum)
    loss_of(model, rank, 0).backward()
    optimizer.step()
    for other, copy in enumerate(alone):
        loss_of(copy, other, 0).backward()
        torch.optim.Adam(copy.parameters()).step()
    for number, (parameter, before) in enumerate(zip(model.parameters(), start, strict=True)):
        changes = [(list(copy.parameters())[number] - before).detach().numpy().ravel() for copy in alone]
        expected = before + torch.from_numpy(adasum_of(changes)).view_as(before)
        torch.testing.assert_close(parameter.detach(), expected, rtol=1e-12, atol=1e-14)


def adasum_of(changes: list[np.ndarray]) -> np.ndarray:
    if len(changes) == 1:
        return changes[0]
    middle = 1 << (len(changes) - 1).bit_length() - 1  # the largest power of two below their number
    return adasum(adasum_of(changes[:middle]), adasum_of(changes[middle:]), middle / len(changes))


def test_the_optimizers_state_of_one_rank() -> None:
    model = layers()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1 * (hvd.rank() + 1), betas=(0.5, 0.9))
    hvd.broadcast_optimizer_state(optimizer, 0)
    assert not any(parameter.grad.any() for parameter in model.parameters())
    optimizer.param_groups[0]["lr"] = 0.1 * (hvd.rank() + 1)
    if hvd.rank() == hvd.size() - 1:
        loss_of(model, 0, 0).backward()
        optimizer.step()
    hvd.broadcast_optimizer_state(optimizer, hvd.size() - 1)
    state = optimizer.state_dict()
    assert state["param_groups"][0]["lr"] == 0.1 * hvd.size()
    assert len(state["state"]) == 4
    for other in hvd.allgather_object(state["state"]):
        for number, values in other.items():
            assert all(torch.equal(value, state["state"][number][name]) for name, value in values.items())


@pytest.mark.mpi(min_size=2)
def test_optimizers_with_another_weight_decay_are_refused() -> None:
    """A scheduler that only one rank has is not."""
    model = layers()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if hvd.rank() == 0:
        torch.optim.lr_scheduler.StepLR(optimizer, 10)
    optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())

    def step() -> None:
        optimizer.zero_grad()
        loss_of(model, hvd.rank(), 0).backward()
        optimizer.step()

    step()
    step()
    optimizer.param_groups[0]["weight_decay"] = 0.1 if hvd.rank() else 0
    with pytest.raises(hvd.HorovodInternalError, match=r"rank 0: no state, lr=0.1 \(checksum of all options: \d+\); "):
        step()


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("options", [{"momentum": 0.9}, {}], ids=["momentum", "learning rate"])
def test_optimizers_that_one_rank_has_loaded(options: dict[str, float]) -> None:
    """From a checkpoint. The others would change the same weights differently; then they go on."""
    model, saved = layers(), layers()
    trained = torch.optim.SGD(saved.parameters(), lr=0.1, **options)
    loss_of(saved, 0, 0).backward()
    trained.step()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2, **options)
    if hvd.rank() == 0:
        optimizer.load_state_dict(trained.state_dict())
    optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters())
    found = (
        "state of 4 parameters: momentum_buffer; ranks? 1.*: no state"
        if options
        else "no state, lr=0.1 .*; ranks? 1.*: .*=0.2"
    )

    def step() -> None:
        optimizer.zero_grad()
        loss_of(model, hvd.rank(), 0).backward()
        optimizer.step()

    if not options:
        step()
    with pytest.raises(hvd.HorovodInternalError, match=rf"\.0\.weight \(see broadcast_optimizer_st.*: rank 0: {found}"):
        step()
    hvd.broadcast_parameters(model.state_dict(), 0)
    hvd.broadcast_optimizer_state(optimizer, 0)
    step()
    assert all(torch.equal(weight, model[0].weight) for weight in hvd.allgather(model[0].weight[None]))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("is_broadcast", [False, True])
def test_rank_0_warns_of_weights_that_nobody_has_copied(is_broadcast: bool) -> None:
    """Horovod says nothing, and each rank keeps its own."""
    model = layers()
    with torch.no_grad():
        model[2].bias.add_(hvd.rank())
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters())
    if is_broadcast:
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        for _ in range(2):
            loss_of(model, hvd.rank(), 0).backward()
            optimizer.step()
            optimizer.zero_grad()
    found = [str(its.message) for its in told if "ranks start with different weights" in str(its.message)]
    assert len(found) == (hvd.rank() == 0 and not is_broadcast)


@pytest.mark.parametrize("op", ["Average", "Adasum"])
def test_schedulers_and_hooks_of_the_optimizer_that_was_wrapped(op: str) -> None:
    """They go on as before when the state has come from another rank."""
    optimizer = torch.optim.SGD(layers().parameters(), lr=0.1 * (hvd.rank() + 1))
    scheduler, steps = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5), []
    optimizer.register_step_post_hook(lambda *_: steps.append(1))
    wrapped = hvd.DistributedOptimizer(optimizer, op=getattr(hvd, op))
    hvd.broadcast_optimizer_state(wrapped, 0)
    wrapped.step()
    scheduler.step()
    assert len(steps) == 1
    assert wrapped.param_groups[0]["lr"] == 0.05


def test_batches_are_normalised_together() -> None:
    """Ranks have different numbers of samples."""
    torch.manual_seed(0)
    samples = torch.randn(3 * hvd.size() + 1, 4, 2, dtype=torch.float64)
    own = slice(3 * hvd.rank(), 3 * hvd.rank() + 3 + (hvd.rank() == hvd.size() - 1))
    ours, theirs = hvd.SyncBatchNorm(4).double(), torch.nn.BatchNorm1d(4).double()
    part, whole = samples[own].clone().requires_grad_(), samples.clone().requires_grad_()
    for _ in range(2):
        result, expected = ours(part), theirs(whole)
        torch.testing.assert_close(result, expected[own])
    result.pow(3).sum().backward()
    expected.pow(3).sum().backward()
    torch.testing.assert_close(part.grad, whole.grad[own])
    torch.testing.assert_close(hvd.allreduce(ours.weight.grad, op=hvd.Sum), theirs.weight.grad)
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict())
    torch.testing.assert_close(ours.eval()(samples), theirs.eval()(samples))


@pytest.mark.parametrize("dtype", HALVES, ids=str)
def test_batches_in_half_precision(dtype: torch.dtype) -> None:
    """Their sums are longer than a float16 can be, and than a bfloat16 is exact."""
    samples = (100 + torch.arange(2000) % 2)[:, None].to(dtype)
    result = hvd.SyncBatchNorm(1)(samples)
    assert result.dtype == dtype
    torch.testing.assert_close(result.float(), torch.nn.BatchNorm1d(1)(samples.float()), rtol=0.01, atol=0)


def test_what_horovod_never_had() -> None:
    optimizer = torch.optim.SGD(layers().parameters(), lr=0.1)
    with pytest.raises(AttributeError, match=r"never had it: write optimizer = hvd\.DistributedOptimizer"):
        hvd.DistributedModel  # noqa: B018
    with pytest.raises(AttributeError, match="mpirun -n 4 python SCRIPT"):
        hvd.run  # noqa: B018
    with pytest.raises(TypeError, match="no argument overlap: it takes optimizer, named_parameters"):
        hvd.DistributedOptimizer(optimizer, overlap=True)
    with pytest.raises(ValueError, match="unique, and these are not: a"):
        hvd.DistributedOptimizer(optimizer, [("a", parameter) for parameter in layers().parameters()])
    named = [(str(number), parameter) for number, parameter in enumerate(optimizer.param_groups[0]["params"])]
    with pytest.raises(ValueError, match="1 of the optimizer's 4 parameters have no name"):
        hvd.DistributedOptimizer(optimizer, named[1:])
