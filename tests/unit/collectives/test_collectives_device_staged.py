"""Staged copies, on the stand-in for CuPy: it fails where a copy is counted on before it was waited for."""

from __future__ import annotations

import gc
import mmap
from collections.abc import Iterator
from contextlib import nullcontext
from types import SimpleNamespace

import cupy
import numpy as np
import pytest
import torch
from support.threads_world import run

from hpctrain.arrays.cupy_arrays import CupyArrays, CupyCopies
from hpctrain.arrays.torch_arrays import TorchArrays
from hpctrain.collectives.all_reduce.ring import ring
from hpctrain.collectives.device.staged import NUM_SLOTS, StagedPath
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.operation import Op

pytestmark = pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")

PIECE_BYTES = 64
SIZES = [0, 1, 7, 8, 9, 16, 17, 24, 25, 32, 33, 100]  # a piece is 8 numbers of 8 bytes
ARRAYS = CupyArrays()


@pytest.fixture(autouse=True)
def _nothing_stays_page_locked() -> Iterator[None]:
    yield
    gc.collect()
    assert not cupy.cuda.LOCKED


def allocate(num_bytes: int) -> np.ndarray:
    return np.empty(num_bytes, np.uint8)


def staged(path: StagedPath, values: np.ndarray, op: Op, comm: Communicator) -> np.ndarray:
    """The flat `values` after an all-reduce."""
    array = cupy.asarray(values)
    path.all_reduce(ARRAYS, array, op, lambda buffer, op: ring(comm, buffer, op))
    return array.get()


def check(size: int, ranks: int, dtype: str = "float64") -> None:
    values = np.random.default_rng(size).integers(0, 100, (ranks, size)).astype(dtype)

    def reduced(comm: Communicator) -> list[np.ndarray]:
        path = StagedPath(allocate, PIECE_BYTES)
        return [staged(path, values[comm.rank], Op.SUM, comm) for _ in range(2)]  # the second reuses the slots

    for results in run(ranks, reduced):
        for result in results:
            np.testing.assert_array_equal(result, values.sum(0).astype(dtype))


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_numbers_are_summed(size: int, ranks: int) -> None:
    check(size, ranks)


@pytest.mark.parametrize("dtype", ["int8", "int16", "float32", "complex128"])
def test_numbers_of_any_width(dtype: str) -> None:
    check(100, 2, dtype)


def test_three_things_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """While a piece is summed, the next one is on its way here and the last one on its way back."""
    log: list[str] = []
    for name in ("fetch", "store"):

        def noted(*args: object, name: str = name, copy: object = getattr(CupyCopies, name)) -> object:
            log.append(name)
            return copy(*args)

        monkeypatch.setattr(CupyCopies, name, noted)
    path = StagedPath(allocate, PIECE_BYTES)
    path.all_reduce(ARRAYS, cupy.ones(40), Op.SUM, lambda buffer, op: log.append("sum"))
    assert log == ["fetch", *["fetch", "sum", "store"] * 4, "sum", "store"]


def test_each_number_crosses_the_bus_twice() -> None:
    array, path = cupy.ones(40), StagedPath(allocate, PIECE_BYTES)
    with cupy.cuda.counted() as counts:
        path.all_reduce(ARRAYS, array, Op.SUM, lambda buffer, op: None)
    assert (counts["to host"], counts["to GPU"]) == (5, 5)


def test_slots_are_made_when_needed_kept_and_given_back() -> None:
    made = []

    def counted(num_bytes: int) -> np.ndarray:
        made.append(num_bytes)
        return allocate(num_bytes)

    path = StagedPath(counted, PIECE_BYTES)
    for size, slots in [(0, 0), (8, 1), (9, 2), (1000, NUM_SLOTS), (1000, NUM_SLOTS)]:
        path.all_reduce(ARRAYS, cupy.ones(size), Op.SUM, lambda buffer, op: None)
        assert list(cupy.cuda.LOCKED.values()) == [PIECE_BYTES] * len(made) == [PIECE_BYTES] * slots
        assert all(address % mmap.PAGESIZE == 0 for address in cupy.cuda.LOCKED)
    path.close()
    assert not cupy.cuda.LOCKED


def test_slots_that_nobody_closed_are_given_back_too() -> None:
    path = StagedPath(allocate, PIECE_BYTES)
    path.all_reduce(ARRAYS, cupy.ones(100), Op.SUM, lambda buffer, op: None)
    assert len(cupy.cuda.LOCKED) == NUM_SLOTS
    del path
    gc.collect()
    assert not cupy.cuda.LOCKED


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64, torch.bool])
def test_tensors_of_torch(monkeypatch: pytest.MonkeyPatch, dtype: torch.dtype) -> None:
    """On the CPU, where nothing has to be waited for: all that is asked of torch but CUDA itself."""
    done = SimpleNamespace(synchronize=lambda: None)
    stream = SimpleNamespace(cuda_stream=0, record_event=lambda: done)
    cudart = SimpleNamespace(cudaHostRegister=lambda *_: 0, cudaHostUnregister=lambda _: 0)
    replaced = {"Stream": lambda _: stream, "stream": nullcontext, "current_stream": lambda _: stream}
    for name, its in {**replaced, "device": nullcontext, "cudart": lambda: cudart}.items():
        monkeypatch.setattr(torch.cuda, name, its)
    arrays, path = TorchArrays(), StagedPath(allocate, PIECE_BYTES)
    tensor = torch.arange(100).remainder(3).to(dtype).view(10, 10)
    before = tensor.clone()
    flat = arrays.flat(tensor.T)
    path.all_reduce(arrays, flat, Op.SUM, lambda buffer, op: op.combine(buffer, buffer))
    arrays.write_back(flat, tensor.T)
    torch.testing.assert_close(tensor, before + before, rtol=0, atol=0)


def test_the_operation_is_passed_on() -> None:
    def mean(comm: Communicator) -> np.ndarray:
        return staged(StagedPath(allocate, PIECE_BYTES), np.full(20, float(comm.rank)), Op.MEAN, comm)

    for result in run(4, mean):
        np.testing.assert_array_equal(result, np.full(20, 1.5))
