"""Which path arrays on GPUs take, and what comes out, on the stand-in for CuPy: ranks are threads, with a GPU each."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import reduce
from typing import Any

import cupy
import numpy as np
import pytest
from cupy.cuda import nccl
from support.threads_world import run

from hpctrain.collectives.all_reduce.ring import ring
from hpctrain.collectives.device.choose import DevicePaths
from hpctrain.collectives.group import Group
from hpctrain.collectives.nodes import Nodes
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.operation import Op
from hpctrain.comm.solo import Solo
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.errors import CommunicationError, EnvironmentProblem

# What goes wrong when memory is given back to the pool is raised where no test sees it.
pytestmark = pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")

OPS = {Op.SUM: np.add, Op.MIN: np.minimum, Op.MAX: np.maximum, Op.PRODUCT: np.multiply}


class Native:
    """An MPI that reads and writes the memory of GPUs, and waits for none of their streams."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm

    def all_reduce(self, buffer: Any, op: Op) -> None:
        interface = buffer.__cuda_array_interface__
        mine = cupy.cuda.seen_by_mpi(interface["data"][0], buffer.nbytes).view(interface["typestr"])
        assert (buffer.dtype, interface["shape"]) == (mine.dtype, mine.shape)
        all_of_them = self._comm.gather_objects(mine.copy())
        mine[...] = reduce(OPS[op.pairwise], all_of_them)


def no_proof(device: int) -> None:
    raise EnvironmentProblem("MPI cannot")


def proof(device: int) -> None:
    """It can."""


@pytest.fixture
def _no_cupy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Arrays are torch's, and CuPy is not installed."""
    monkeypatch.setitem(sys.modules, "cupy", None)


def make_paths(comm: Communicator, prove: Callable[[int], None] = no_proof) -> DevicePaths:
    comm.native = Native(comm)
    return DevicePaths(Nodes(comm), TrafficCounter(), lambda num_bytes: np.empty(num_bytes, np.uint8), prove)


def on_ranks(size: int, function: Callable[[Communicator, DevicePaths], Any], **how: Any) -> list[Any]:
    """What the function returns on each rank; GPU 0 is the current one on all, whichever holds their arrays."""

    def on_rank(comm: Communicator) -> Any:
        device_paths = make_paths(comm, **how)
        result = function(comm, device_paths)
        device_paths.close()
        return result

    return run(size, on_rank)


def on_gpu(device: int, values: np.ndarray) -> cupy.ndarray:
    """An array that a kernel on the current stream of that GPU fills with `values`."""
    with cupy.cuda.Device(device):
        return cupy.asarray(values)


def values_of(rank: int, dtype: str, length: int = 11) -> np.ndarray:
    values = np.random.default_rng([rank, length]).integers(0, 3, length)
    return (values * (1 + 2j) if dtype.startswith("complex") else values).astype(dtype)


def describe(comm: Communicator, device_paths: DevicePaths) -> str:
    return device_paths.describe(on_gpu(comm.rank, np.ones(3)))


def describe_shared(comm: Communicator, device_paths: DevicePaths) -> str:
    return device_paths.describe(on_gpu(comm.rank // 2, np.ones(3)))


CASES = [
    (path, dtype, op)
    for path in ("nccl", "cuda_aware", "staged", "auto")
    for dtype, ops in {
        "float32": list(Op),
        "float64": list(Op),
        "float16": list(Op),
        "int32": [Op.SUM, Op.MIN, Op.MAX, Op.PRODUCT],
        "uint8": [Op.SUM, Op.MIN, Op.MAX, Op.PRODUCT],
        "bool": [Op.SUM, Op.MIN, Op.MAX, Op.PRODUCT],
        "complex64": [Op.SUM, Op.MEAN],
        "complex128": [Op.SUM, Op.MEAN],
    }.items()
    for op in ops
    if path in ("staged", "auto") or not op.may_meet_nan(np.dtype(dtype))
]


def test_the_largest_of_nan_and_a_number_is_nan() -> None:
    """NCCL's own would lose it, and so would MPI's."""

    def largest(comm: Communicator, device_paths: DevicePaths) -> float:
        array = on_gpu(comm.rank, np.full(3, np.nan if comm.rank == 0 else 1.0))
        device_paths.all_reduce(array, Op.MAX, lambda buffer, op: ring(comm, buffer, op))
        for path in ("nccl", "cuda_aware"):
            with pytest.raises(
                CommunicationError, match=f'"{path}" does not support max of float64: use "staged" or "auto"'
            ):
                device_paths.all_reduce(array, Op.MAX, lambda buffer, op: None, path)
        return float(array.get()[1])

    assert np.isnan(on_ranks(2, largest, prove=proof)).all()


@pytest.mark.parametrize("size", [1, 3])
def test_every_path_equals_numpy(size: int) -> None:
    def all_cases(comm: Communicator, device_paths: DevicePaths) -> list[np.ndarray]:
        results = []
        for path, dtype, op in CASES:
            array = on_gpu(comm.rank, values_of(comm.rank, dtype))
            device_paths.all_reduce(array, op, lambda buffer, op: ring(comm, buffer, op), path)
            results.append(array.get())
        return results

    for results in on_ranks(size, all_cases, prove=proof):
        for (_, dtype, op), result in zip(CASES, results, strict=True):
            wide = [values_of(rank, dtype).astype("float32" if dtype == "float16" else dtype) for rank in range(size)]
            expected = reduce(OPS[op.pairwise], wide) / (size if op is Op.MEAN else 1)
            assert result.tobytes() == expected.astype(dtype).tobytes(), f"{dtype} {op}: {result}, not {expected}"


def test_half_precision_accumulates_in_float32() -> None:
    """2048 + 1 + 1 is 2048 in float16."""

    def add(comm: Communicator, device_paths: DevicePaths) -> list[float]:
        results = []
        for path in ("nccl", "cuda_aware", "staged"):
            array = on_gpu(comm.rank, np.array([2048 if comm.rank == 0 else 1], np.float16))
            device_paths.all_reduce(array, Op.SUM, lambda buffer, op: ring(comm, buffer, op), path)
            results.append(float(array.get()[0]))
        return results

    assert on_ranks(3, add, prove=proof) == [[2050.0] * 3] * 3


def test_strided_arrays_are_written_back() -> None:
    def add(comm: Communicator, device_paths: DevicePaths) -> None:
        for path in ("nccl", "cuda_aware", "staged"):
            whole = on_gpu(comm.rank, np.arange(12.0).reshape(3, 4))
            device_paths.all_reduce(whole[:, ::2], Op.SUM, lambda buffer, op: ring(comm, buffer, op), path)
            expected = np.arange(12.0).reshape(3, 4)
            expected[:, ::2] *= 2
            np.testing.assert_array_equal(whole.get(), expected)

    on_ranks(2, add, prove=proof)


def test_auto_takes_nccl_where_each_rank_has_its_gpu() -> None:
    assert on_ranks(3, describe, prove=proof) == ["nccl (2.29.7)"] * 3


def test_auto_takes_an_mpi_that_has_proved_itself() -> None:
    words = on_ranks(4, describe_shared, prove=proof)
    assert len(set(words)) == 1
    assert words[0].startswith("cuda_aware (threads); ")
    assert "ranks 0 and 1 share GPU 0000:00:00.0 of node 0, but NCCL needs one GPU per rank" in words[0]


@pytest.mark.usefixtures("_no_cupy")
def test_auto_is_staged_where_one_rank_has_no_proof() -> None:
    def prove(device: int) -> None:
        return no_proof(device) if device == 2 else None

    words = on_ranks(3, describe, prove=prove)
    assert len(set(words)) == 1
    assert words[0].startswith("staged (through host memory, 2 MiB at a time); ")
    assert "CuPy, which includes NCCL, cannot be imported" in words[0]
    assert 'the path "cuda_aware" for arrays on GPUs cannot be used: on rank 2, MPI cannot' in words[0]


def test_auto_is_staged_where_nccl_sums_wrongly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nccl.NcclCommunicator, "wrong", 1)
    for words in on_ranks(2, describe):
        assert words.startswith("staged")
        assert "NCCL's test sum of 1 to 2 is 4 instead of 3" in words


def test_cupy_without_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nccl, "available", False)
    assert "CuPy does not find NCCL: pip install nvidia-nccl-cu12 or" in on_ranks(1, describe)[0]


@pytest.mark.usefixtures("_no_cupy")
def test_a_world_without_mpi_has_no_cuda_aware_path() -> None:
    device_paths = DevicePaths(Nodes(Solo()), TrafficCounter(), lambda num_bytes: np.empty(num_bytes, np.uint8), proof)
    words = device_paths.describe(cupy.ones(3))
    assert words.startswith("staged")
    assert 'the path "cuda_aware" needs MPI, but messages are sent by none (one process)' in words


@pytest.mark.usefixtures("_no_cupy")
@pytest.mark.parametrize(
    ("path", "words"),
    [
        ("nccl", "CuPy, which includes NCCL, cannot be imported"),
        ("cuda_aware", "on rank 0, MPI cannot"),
    ],
)
def test_a_closed_path_that_is_asked_for_is_an_error(path: str, words: str) -> None:
    def ask(comm: Communicator, device_paths: DevicePaths) -> str:
        with pytest.raises(EnvironmentProblem) as caught:
            device_paths.all_reduce(cupy.ones(3), Op.SUM, lambda buffer, op: None, path)
        return str(caught.value)

    messages = on_ranks(3, ask)
    assert len(set(messages)) == 1, "ranks differ"
    assert words in messages[0]


def test_a_path_is_opened_once(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[int] = []
    closed: list[nccl.NcclCommunicator] = []
    monkeypatch.setattr(nccl.NcclCommunicator, "destroy", lambda its: closed.append(its))

    def reduce_and_close(comm: Communicator, device_paths: DevicePaths) -> None:
        for path in ("auto", "nccl", "cuda_aware", "auto", "cuda_aware"):
            array = on_gpu(comm.rank, np.ones(3))
            device_paths.all_reduce(array, Op.SUM, lambda buffer, op: ring(comm, buffer, op), path)
        device_paths.close()

    on_ranks(2, reduce_and_close, prove=asked.append)
    assert sorted(asked) == [0, 1]
    assert len(closed) == 2


def test_what_nccl_cannot_combine_goes_through_the_host() -> None:
    for dtype, op in (("int16", Op.SUM), ("complex64", Op.PRODUCT)):

        def combine(comm: Communicator, device_paths: DevicePaths, dtype: str = dtype, op: Op = op) -> np.ndarray:
            array = on_gpu(comm.rank, values_of(comm.rank, dtype))
            with pytest.raises(
                CommunicationError, match=f'the path "nccl" does not support {op.value} of {dtype}: use'
            ):
                device_paths.all_reduce(array, op, lambda buffer, op: None, "nccl")
            device_paths.all_reduce(array, op, lambda buffer, op: ring(comm, buffer, op))
            return array.get()

        expected = reduce(OPS[op], [values_of(rank, dtype) for rank in range(2)])
        for result in on_ranks(2, combine):
            np.testing.assert_array_equal(result, expected)


def test_an_array_on_another_gpu_is_refused() -> None:
    device_paths = make_paths(Solo())
    device_paths.all_reduce(cupy.ones(3), Op.SUM, lambda buffer, op: None)
    with pytest.raises(CommunicationError, match="the array is on GPU 1, but this group uses GPU"):
        device_paths.all_reduce(on_gpu(1, np.ones(3)), Op.SUM, lambda buffer, op: None)


def test_nccl_counts_what_it_sends() -> None:
    def count(comm: Communicator) -> int:
        traffic = TrafficCounter()
        device_paths = DevicePaths(Nodes(comm), traffic, lambda num_bytes: np.empty(num_bytes, np.uint8), no_proof)
        array = on_gpu(comm.rank, np.ones(100, np.float16))
        device_paths.all_reduce(array, Op.SUM, lambda buffer, op: None, "nccl")
        array.get()
        return traffic.bytes_sent

    assert run(4, count) == [2 * 3 * 400 // 4] * 4


def test_mistakes_are_named() -> None:
    device_paths = make_paths(Solo())
    array = cupy.ones(3, np.int32)
    with pytest.raises(
        CommunicationError, match='unknown path "tcp" for arrays on GPUs: use one of auto, nccl, cuda_aware'
    ):
        device_paths.all_reduce(array, Op.SUM, lambda buffer, op: None, "tcp")
    with pytest.raises(CommunicationError, match='op="mean" needs real or complex numbers, but the array is int32'):
        device_paths.all_reduce(array, Op.MEAN, lambda buffer, op: None)
    with pytest.raises(CommunicationError, match="a ndarray that is not in the memory of a GPU"):
        device_paths.all_reduce(np.ones(3), Op.SUM, lambda buffer, op: None)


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
