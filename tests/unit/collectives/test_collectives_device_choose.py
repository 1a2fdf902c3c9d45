"""Which path arrays on GPUs take, and what comes out, on the stand-in for CuPy: ranks are threads, with a GPU each."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial, reduce
from typing import Any

import cupy
import numpy as np
import pytest
from cupy.cuda import nccl
from support.threads_world import run

from hpctrain.arrays.gpu import GpuMemory
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.operation import Op
from hpctrain.comm.solo import Solo
from hpctrain.errors import CommunicationError, EnvironmentProblem
from hpctrain.layout.blocks import block

# What goes wrong when memory is given back to the pool is raised where no test sees it.
pytestmark = pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")

OPS = {Op.SUM: np.add, Op.MIN: np.minimum, Op.MAX: np.maximum, Op.PRODUCT: np.multiply}


def make_cuda_aware(comm: Communicator) -> None:
    """Like an MPI that reads and writes the memory of GPUs, and waits for none of their streams."""

    def post(method: Any, buffer: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(buffer, GpuMemory):
            buffer = cupy.cuda.seen_by_mpi(buffer.pointer, buffer.nbytes).view(buffer.dtype)
        return method(buffer, *arguments, **options)

    comm.isend, comm.irecv = partial(post, comm.isend), partial(post, comm.irecv)


def no_proof(device: int) -> None:
    raise EnvironmentProblem("MPI cannot")


def proof(device: int) -> None:
    """It can."""


@pytest.fixture
def _no_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nccl, "available", False)


def on_ranks(size: int, function: Callable[[Group], Any], path: str = "auto", prove: Any = no_proof) -> list[Any]:
    """What the function returns on each rank; GPU 0 is the current one on all, whichever holds their arrays."""

    def on_rank(comm: Communicator) -> Any:
        make_cuda_aware(comm)
        group = Group(comm, prove=prove, device_path=path)
        group.comm.native = "an MPI"
        result = function(group)
        group.close()
        return result

    return run(size, on_rank)


def on_gpu(device: int, values: np.ndarray) -> cupy.ndarray:
    """An array that a kernel on the current stream of that GPU fills with `values`."""
    with cupy.cuda.Device(device):
        return cupy.asarray(values)


def values_of(rank: int, dtype: str, length: int = 11) -> np.ndarray:
    values = np.random.default_rng([rank, length]).integers(0, 3, length)
    return (values * (1 + 2j) if dtype.startswith("complex") else values).astype(dtype)


def describe(group: Group) -> str:
    return group.describe_path(on_gpu(group.rank, np.ones(3)))


def all_reduce(group: Group, values: np.ndarray, op: Op = Op.SUM) -> np.ndarray:
    return group.all_reduce(on_gpu(group.rank, values), op, "ring").get()


every_path = pytest.mark.parametrize("path", ["nccl", "cuda_aware", "staged", "auto"])
CASES = [
    *((dtype, op) for dtype in ("float32", "float64", "float16") for op in Op),
    *((dtype, op) for dtype in ("int32", "int16", "uint8", "bool") for op in OPS),
    *((dtype, op) for dtype in ("complex64", "complex128") for op in (Op.SUM, Op.MEAN, Op.PRODUCT)),
]


@every_path
@pytest.mark.parametrize("op", [Op.MIN, Op.MAX])
def test_the_extreme_of_nan_and_a_number_is_nan(path: str, op: Op) -> None:
    """NCCL's own would lose it, and so would MPI's."""
    values = np.array([[np.nan, 1, 2], [3, np.nan, 4]])
    for result in on_ranks(2, lambda group: all_reduce(group, values[group.rank], op), path, proof):
        np.testing.assert_array_equal(result, OPS[op](*values))


@every_path
@pytest.mark.parametrize("size", [1, 3])
def test_every_path_equals_numpy(size: int, path: str) -> None:
    def all_cases(group: Group) -> list[np.ndarray]:
        return [all_reduce(group, values_of(group.rank, dtype), op) for dtype, op in CASES]

    for results in on_ranks(size, all_cases, path, proof):
        for (dtype, op), result in zip(CASES, results, strict=True):
            wide = [values_of(rank, dtype).astype("float32" if dtype == "float16" else dtype) for rank in range(size)]
            expected = reduce(OPS[op.pairwise], wide) / (size if op is Op.MEAN else 1)
            np.testing.assert_array_equal(result, expected.astype(dtype), f"{dtype} {op}", strict=True)


@every_path
def test_half_precision_accumulates_in_float32(path: str) -> None:
    """2048 + 1 + 1 is 2048 in float16."""
    values = np.array([[2048], [1], [1]], np.float16)
    assert on_ranks(3, lambda group: all_reduce(group, values[group.rank])[0], path, proof) == [2050.0] * 3


@every_path
def test_strided_arrays_are_written_back(path: str) -> None:
    def add(group: Group) -> np.ndarray:
        whole = on_gpu(group.rank, np.arange(12.0).reshape(3, 4))
        group.all_reduce(whole[:, ::2], algorithm="ring")
        return whole.get()

    for result in on_ranks(2, add, path, proof):
        np.testing.assert_array_equal(result, np.arange(12.0).reshape(3, 4) * [2, 1, 2, 1])


@pytest.mark.parametrize("length", [11, 30_000])
def test_nccl_carries_every_collective_without_the_host(length: int) -> None:
    parts = [values_of(rank, "float32", length) for rank in range(3)]

    def calls(group: Group) -> list[Any]:
        rank = group.rank
        own, passed, copy = (on_gpu(rank, parts[rank]) for _ in range(3))
        transport = group.transport(own)
        group.barrier()
        with cupy.cuda.counted() as counts:  # of all threads
            results = [group.reduce_scatter(own), group.all_gather(own[rank:]), group.broadcast(copy, 1)]
            results.append(group.all_to_all([own[other:] for other in range(3)])[2])
            transport.exchange([(own, (rank + 1) % 3)], [(passed, (rank - 1) % 3)]).wait()
        group.barrier()
        assert not counts
        return [result.get() for result in (*results, passed)]

    for rank, results in enumerate(on_ranks(3, calls)):
        gathered = np.concatenate([part[other:] for other, part in enumerate(parts)])
        expected = sum(parts)[block(length, 3, rank)], gathered, parts[1], parts[2][rank:], parts[rank - 1]
        for result, right in zip(results, expected, strict=True):
            np.testing.assert_array_equal(result, right)


def test_auto_takes_nccl_where_each_rank_has_its_gpu() -> None:
    assert on_ranks(3, describe, prove=proof) == ["nccl (2.29.7)"] * 3


def test_auto_takes_an_mpi_that_has_proved_itself() -> None:
    words = on_ranks(4, lambda group: group.describe_path(on_gpu(group.rank // 2, np.ones(3))), prove=proof)
    assert len(set(words)) == 1
    assert words[0].startswith("cuda_aware (threads); ")
    assert "ranks 0 and 1 share GPU 0000:00:00.0 of node 0, but NCCL needs one GPU per rank" in words[0]


@pytest.mark.usefixtures("_no_nccl")
def test_auto_is_staged_where_one_rank_has_no_proof() -> None:
    def prove(device: int) -> None:
        return no_proof(device) if device == 2 else None

    words = on_ranks(3, describe, prove=prove)
    assert len(set(words)) == 1
    assert words[0].startswith("staged (through host memory, 2 MiB at a time); ")
    assert "CuPy does not find NCCL: pip install nvidia-nccl-cu12 or" in words[0]
    assert 'the path "cuda_aware" for arrays on GPUs cannot be used: on rank 2, MPI cannot' in words[0]


def test_auto_is_staged_where_nccl_sums_wrongly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nccl.NcclCommunicator, "wrong", 1)
    for words in on_ranks(2, describe):
        assert words.startswith("staged")
        assert "NCCL's test sum of 1 to 2 is 4 instead of 3" in words


@pytest.mark.parametrize(("failing", "why"), [(1, "on rank 1, no peer access"), (None, "has not connected in 2 s")])
def test_nobody_waits_inside_nccl_for_a_rank_that_cannot_connect(
    monkeypatch: pytest.MonkeyPatch, failing: int | None, why: str
) -> None:
    over = threading.Event()

    def connect(size: int, identity: bytes, rank: int) -> None:
        if rank != failing:
            over.wait()
        raise nccl.NcclError("no peer access")

    monkeypatch.setattr(nccl, "NcclCommunicator", connect)
    monkeypatch.setattr("hpctrain.collectives.device.backend._SECONDS_TO_CONNECT", 600 if failing else 2)
    results = on_ranks(3, lambda group: (all_reduce(group, np.ones(1))[0], describe(group)))
    over.set()
    for total, words in results:
        assert total == 3
        assert words.startswith("staged")
        assert why in words


@pytest.mark.usefixtures("_no_nccl")
def test_a_world_without_mpi_has_no_cuda_aware_path() -> None:
    with pytest.raises(
        EnvironmentProblem, match=r'"cuda_aware" needs MPI, but messages are sent by none \(one process'
    ):
        describe(Group(Solo(), prove=proof, device_path="cuda_aware"))


@pytest.mark.usefixtures("_no_nccl")
def test_one_rank_needs_no_nccl() -> None:
    assert describe(Group(Solo(), prove=proof)).startswith("none (CuPy does not find NCCL")


@pytest.mark.usefixtures("_no_nccl")
@pytest.mark.parametrize(("path", "words"), [("nccl", "CuPy does not find NCCL"), ("cuda_aware", "rank 0, MPI cannot")])
def test_a_closed_path_that_is_asked_for_is_an_error(path: str, words: str) -> None:
    def ask(group: Group) -> str:
        with pytest.raises(EnvironmentProblem) as caught:
            all_reduce(group, np.ones(3))
        return str(caught.value)

    messages = on_ranks(3, ask, path)
    assert len(set(messages)) == 1, "ranks differ"
    assert words in messages[0]


def test_ranks_with_and_without_a_gpu_agree_to_go_through_the_host() -> None:
    def broadcast(group: Group) -> list[float]:
        array = on_gpu(group.rank, np.zeros(3)) if group.rank else np.ones(3)
        group.agree_on_path(array)
        return cupy.asnumpy(group.split(0).broadcast(array)).tolist()

    assert on_ranks(3, broadcast) == [[1.0] * 3] * 3


@pytest.mark.parametrize(
    ("places", "num_gpus", "gpu"),
    [
        ([(3, 4)], 4, 3),
        ([(3, 4)], 1, 0),  # Slurm shows each rank its own
        ([(5, 8)], 4, 1),
        ([(3, 4), (1, 2)], 4, 3),  # the second of two trainings
        ([(16, 64), (1, 4)], 4, 1),  # among the ranks of a simulation
    ],
)
def test_the_gpu_of_a_rank_is_the_same_in_all_groups(places: list[tuple[int, int]], num_gpus: int, gpu: int) -> None:
    world = Group(Solo())
    world.places_on_node = places
    assert world.own_gpu(num_gpus) == world.split(0).own_gpu(num_gpus) == gpu


def test_a_path_is_opened_once(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[int] = []
    closed: list[nccl.NcclCommunicator] = []
    monkeypatch.setattr(nccl.NcclCommunicator, "destroy", lambda communicator: closed.append(communicator))
    for path in ("auto", "cuda_aware"):
        on_ranks(2, lambda group: [all_reduce(group, np.ones(3)) for _ in range(3)], path, asked.append)
    assert sorted(asked) == [0, 1]
    assert len(closed) == 2


def test_an_array_on_another_gpu_is_refused() -> None:
    group = Group(Solo())
    group.all_reduce(cupy.ones(3))
    with pytest.raises(CommunicationError, match="the array is on GPU 1, but this group uses GPU"):
        group.all_reduce(on_gpu(1, np.ones(3)))


def test_nccl_counts_what_it_sends() -> None:
    def count(group: Group) -> int:
        array = on_gpu(group.rank, np.ones(100, np.float16))
        group.all_reduce_async(array, compare=False).wait()
        return group.traffic.bytes_sent

    assert on_ranks(4, count) == [2 * 3 * 400 // 4] * 4


def test_mistakes_are_named() -> None:
    with pytest.raises(CommunicationError, match='unknown path "tcp" for arrays on GPUs: use one of auto, nccl, cuda_'):
        Group(Solo(), device_path="tcp")
    with pytest.raises(CommunicationError, match='op="mean" needs real or complex numbers, but the array is int32'):
        Group(Solo()).all_reduce(cupy.ones(3, np.int32), Op.MEAN)


def test_a_group_sends_arrays_on_gpus_their_path() -> None:
    group = Group(Solo(), device_path="staged")
    values = values_of(0, "float32")
    total, source, target = (on_gpu(1, values + np.float32(shift)) for shift in (0, 1, 2))
    assert group.all_reduce(total) is total
    np.testing.assert_array_equal(total.get(), values)
    host = group.all_reduce(source, out=np.empty(11, np.float32))
    np.testing.assert_array_equal(host, values + 1)
    group.all_reduce(host, "max", out=target)
    np.testing.assert_array_equal(target.get(), values + 1)
    group.all_reduce(total, out=target)
    np.testing.assert_array_equal(target.get(), values)
    assert group.describe_path(host) == "host"
    assert group.describe_path(total).startswith("staged (")
    part = group.split(0)
    assert part.describe_path(total) == group.describe_path(total)
    assert len(cupy.cuda.LOCKED) == 1
    group.close()
    assert not cupy.cuda.LOCKED
