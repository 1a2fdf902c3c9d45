"""Horovod's API gives tensors on a device the results of arrays in host memory, without a wait of the host."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from types import ModuleType
from typing import Any

import pytest
import torch
from support.several_nodes import NodesOfOne
from torch import nn

import hpctrain.compat.horovod as hvd
from hpctrain import Group
from hpctrain.comm.backoff import Backoff
from hpctrain.compat.horovod import torch_stream

CPU = torch.device("cpu")


@contextmanager
def horovod(group: Group, path: str = "") -> Iterator[None]:
    with closing(Group(group.comm.split(0, group.rank), device_path=path or group.device_path)) as ranks:
        hvd.init(comm=ranks)
        yield
        hvd.shutdown()


def numbers(device: torch.device, *shape: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.randint(-3, 5, shape, generator=torch.Generator().manual_seed(hvd.rank())).to(device, dtype)


def reductions(device: torch.device) -> Iterator[Any]:
    for dtype in (torch.int16, torch.int64, torch.float16, torch.float32):
        for op in (hvd.Average, hvd.Sum, hvd.Min, hvd.Product):
            tensors = [numbers(device, *shape, dtype=dtype) for shape in [(0,), (12, 2), (5, 3)]]
            yield hvd.grouped_reducescatter(tensors, op=op)
            yield hvd.grouped_allreduce_([*tensors[:2], tensors[2].t()], op=op, prescale_factor=2, postscale_factor=0.3)
        yield hvd.allreduce(numbers(device, dtype=dtype))
    yield hvd.allreduce(numbers(device, 150_001) + 60_000, compression=hvd.Compression.fp16)  # the sum would overflow
    yield hvd.allreduce(numbers(device, 9).sqrt(), op=hvd.Max)  # with NaN
    for factor in (1.0, 1e-30, hvd.rank()):
        yield hvd.allreduce(numbers(device, 7, 3) * factor, op=hvd.Adasum) * (1e30 if factor == 1e-30 else 1)
    with torch.inference_mode():
        handle = hvd.allreduce_async_(numbers(device, 3))
    yield hvd.synchronize(handle)


def copies(device: torch.device) -> Iterator[Any]:
    rank, size = hvd.rank(), hvd.size()
    yield hvd.grouped_allgather([numbers(device, rank, 2), numbers(device), numbers(CPU, 2, dtype=torch.bool)])
    yield hvd.broadcast_(numbers(device, 4, 3, dtype=torch.bfloat16).t(), size - 1)
    yield hvd.alltoall(numbers(device, 20, 2), [(rank + other) % 3 for other in range(size)])
    for collective in (
        hvd.allreduce,
        hvd.allgather,
        hvd.alltoall,
        hvd.reducescatter,
        partial(hvd.broadcast, root_rank=0),
    ):
        leaf = numbers(device, 12, 2).requires_grad_()
        yield torch.autograd.grad(collective(leaf).mul_(2).square().sum(), leaf)


def any_order(device: torch.device) -> Iterator[Any]:
    """Of names, and of process sets that overlap."""
    parts = [range(hvd.size() - 1), range(1, hvd.size())] if hvd.size() > 1 else []
    sets = [hvd.global_process_set, *map(hvd.add_process_set, parts)]
    calls = [(number, length) for number, ranks in enumerate(sets) if ranks.included() for length in range(1, 7)]
    for turn in range(3):
        random.Random(10 * turn + hvd.rank()).shuffle(calls)
        handles = {}
        for number, length in calls:
            start = hvd.allreduce_async if length % 2 else hvd.allgather_async
            handles[number, length] = start(numbers(device, length), name=str(length), process_set=sets[number])
        yield {call: hvd.synchronize(handle) for call, handle in handles.items()}


def joined(device: torch.device) -> Iterator[Any]:
    """Rank 0 joins before it has used its device."""
    for _ in range(hvd.rank()):
        yield hvd.grouped_allreduce([numbers(device, 3), numbers(device, 2, dtype=torch.int32)])
    yield hvd.join()


def prepared(device: torch.device, **options: Any) -> tuple[nn.Module, Any, torch.Tensor]:
    torch.manual_seed(hvd.rank())
    layers = [nn.Linear(300, 300), hvd.SyncBatchNorm(300, momentum=None), nn.Tanh(), nn.Linear(300, 300)]
    model, inputs = nn.Sequential(*layers).double(), torch.randn(3 + hvd.rank(), 300).double()
    optimizer = torch.optim.SGD(model.to(device).parameters(), lr=0.1, momentum=0.9)
    hvd.broadcast_parameters(model.state_dict())
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options), inputs.to(device)


def step(model: nn.Module, optimizer: Any, inputs: torch.Tensor) -> None:
    optimizer.zero_grad()
    for _ in range(optimizer.backward_passes_per_step):
        model(inputs).square().mean().backward()
    optimizer.step()


OPTIONS = [
    {},
    {"compression": hvd.Compression.fp16},
    {"op": hvd.Adasum},
    {"groups": 2, "backward_passes_per_step": 2, "gradient_predivide_factor": 2},
]


def training(device: torch.device) -> Iterator[Any]:
    for options in OPTIONS:
        model, optimizer, inputs = prepared(device, **options)
        step(model, optimizer, inputs)
        hvd.broadcast_optimizer_state(optimizer, 0)
        step(model, optimizer, inputs)
        yield model.state_dict(), [parameter.grad for parameter in model.parameters()]


def sparse_and_unused(device: torch.device) -> Iterator[Any]:
    torch.manual_seed(0)
    table, head = nn.Embedding(8, 2, sparse=device.type == "cpu").to(device), nn.Linear(2, 1).to(device)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([table.weight, *head.parameters()], lr=0.1))
    rows = table(numbers(device, 3, dtype=torch.int64) + 3)
    (rows if hvd.rank() else head(rows)).sum().backward()
    optimizer.step()
    assert table.weight.grad.is_sparse == table.sparse
    yield table.weight, head.weight


@pytest.mark.parametrize("path", ["", pytest.param("staged", marks=[pytest.mark.emulated, pytest.mark.slow])])
@pytest.mark.parametrize("script", [reductions, copies, any_order, joined, training, sparse_and_unused])
def test_results_equal_those_of_the_host(group: Group, device: torch.device, script: Callable, path: str) -> None:
    with horovod(group, "staged"):
        expected = list(script(CPU))
    with horovod(group, path):
        torch.testing.assert_close(list(script(device)), expected, check_device=False, equal_nan=True)


@pytest.mark.mpi(min_size=2)
def test_different_shapes_are_refused_before_anything_is_queued(group: Group, device: torch.device) -> None:
    with horovod(group):
        with pytest.raises(hvd.HorovodInternalError, match="is not the same on all ranks"):
            hvd.allreduce(numbers(device, 1 + group.rank))
        assert hvd.allreduce(torch.ones((), device=device), op=hvd.Sum) == group.size


def test_a_bucket_is_summed_during_backward(
    group: Group, device: torch.device, monkeypatch: pytest.MonkeyPatch
) -> None:
    fused, fused_sum = [], torch_stream.fused_sum

    def recording(ranks: Group, tensors: list[torch.Tensor], scaling: Any) -> None:
        fused.extend([len(tensors)] if any(tensor.dim() == 2 for tensor in tensors) else [])
        fused_sum(ranks, tensors, scaling)

    monkeypatch.setattr(torch_stream, "fused_sum", recording)
    with horovod(group):
        model, optimizer, inputs = prepared(device)
        hidden = model[:3](inputs)
        hidden.register_hook(lambda _: Backoff().until(lambda: fused))  # hangs unless the last layer's bucket starts
        model[3](hidden).sum().backward()
        optimizer.step()
    assert fused == [2, 4]


@pytest.mark.emulated
def test_a_step_leaves_the_host_alone(group: Group, device: torch.device, emulator: ModuleType) -> None:
    contexts = emulator.contexts() | {device.index}
    with horovod(group):
        for options in OPTIONS:
            trained = prepared(device, **options)
            step(*trained)
            with emulator.counted() as counted:
                step(*trained)
            assert (counted.waits, counted.bytes_to_host, counted.bytes_to_device) == ([], 0, 0), options
        weight = hvd.broadcast_object(trained[0][0].weight)
    assert (type(weight), weight.device, weight.requires_grad) == (nn.Parameter, device, True)
    assert emulator.contexts() == contexts


@pytest.mark.on_gpu
def test_a_bucket_waits_for_gradients_of_other_streams(group: Group, device: torch.device) -> None:
    weights = [nn.Parameter(torch.ones(3, device=device)) for _ in range(2)]
    with horovod(group):
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(weights))
        current, losses = torch.cuda.current_stream(), []
        for weight in weights:
            (stream := torch.cuda.Stream()).wait_stream(current)
            with torch.cuda.stream(stream):
                losses.append((weight * group.rank).sum())
            current.wait_stream(stream)
        sum(losses).backward()
        optimizer.synchronize()
    assert [weight.grad.tolist() for weight in weights] == [[(group.size - 1) / 2] * 3] * 2


@pytest.mark.on_gpu
@pytest.mark.slow
def test_ranks_on_separate_nodes(group: Group, device: torch.device) -> None:
    """They negotiate by messages."""
    with horovod(group, "staged"):
        expected = list(any_order(CPU))
    with closing(Group(NodesOfOne(group.comm.split(0, group.rank)))) as apart, horovod(apart, "staged"):
        assert hvd.cross_size() == group.size
        torch.testing.assert_close(list(any_order(device)), expected, check_device=False)
