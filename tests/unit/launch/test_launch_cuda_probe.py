from __future__ import annotations

import ctypes
import subprocess
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from hpctrain.arrays.gpu import GpuMemory
from hpctrain.errors import EnvironmentProblem
from hpctrain.launch import cuda_probe
from hpctrain.launch.cuda_probe import CudaDriver, prove_cuda_aware, round_trip


@pytest.fixture(autouse=True)
def _nothing_is_remembered() -> Iterator[None]:
    cuda_probe._obstacle.cache_clear()
    yield
    cuda_probe._obstacle.cache_clear()


def played(monkeypatch: pytest.MonkeyPatch, returncode: int, stderr: str = "") -> list[list[str]]:
    """Has children end so; returns the commands that start them."""
    commands: list[list[str]] = []

    def run(command: list[str], **how: Any) -> subprocess.CompletedProcess[str]:
        commands.append(command)
        assert not any(name.startswith("OMPI_COMM_WORLD_") for name in how["env"]), "a world of its own"
        return subprocess.CompletedProcess(command, returncode, "", stderr)

    monkeypatch.setattr(subprocess, "run", run)
    return commands


def test_exit_code_0_is_the_proof_and_is_asked_for_once(monkeypatch: pytest.MonkeyPatch) -> None:
    commands = played(monkeypatch, 0)
    for device in (0, 0, 1, 0):
        prove_cuda_aware(device)
    assert [command[1:] for command in commands] == [["-m", "hpctrain.launch.cuda_probe", gpu] for gpu in "01"]


@pytest.mark.parametrize(
    ("returncode", "stderr", "words"),
    [
        (-11, "*** Process received signal ***", "MPI cannot read GPU memory: the test process was ended by SIGSEGV"),
        (
            1,
            "Traceback\na sum of 16 numbers came out with 3 wrong\n\n",
            "GPU memory: a sum of 16 numbers came out with",
        ),
        (3, "", "MPI failed to read and write GPU memory: exit code 3"),
    ],
)
def test_a_child_that_fails_is_told_each_time(
    monkeypatch: pytest.MonkeyPatch, returncode: int, stderr: str, words: str
) -> None:
    commands = played(monkeypatch, returncode, stderr)
    for _ in range(2):
        with pytest.raises(EnvironmentProblem, match=words):
            prove_cuda_aware(0)
    assert len(commands) == 1


def test_a_child_that_hangs_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(*_: Any, **__: Any) -> None:
        raise subprocess.TimeoutExpired("python", 60)

    monkeypatch.setattr(subprocess, "run", run)
    with pytest.raises(EnvironmentProblem, match="did not return a test message in GPU memory within 60 s"):
        prove_cuda_aware(0)


class Driver:
    """libcuda.so.1 whose GPU memory is the host's."""

    def __init__(self, num_gpus: int) -> None:
        self._num_gpus = num_gpus
        self.kept: list[Any] = []

    def cuInit(self, flags: Any) -> int:
        return 0

    def cuDeviceGet(self, handle: Any, device: Any) -> int:
        return 0 if device.value < self._num_gpus else 101

    def cuDevicePrimaryCtxRetain(self, context: Any, handle: Any) -> int:
        return 0

    def cuCtxSetCurrent(self, context: Any) -> int:
        return 0

    def cuCtxSynchronize(self) -> int:
        return 0

    def cuMemAlloc_v2(self, pointer: Any, num_bytes: Any) -> int:
        memory = (ctypes.c_byte * num_bytes.value)()
        self.kept.append(memory)
        pointer._obj.value = ctypes.addressof(memory)
        return 0

    def cuMemcpyHtoD_v2(self, target: Any, source: Any, num_bytes: Any) -> int:
        ctypes.memmove(target.value, source.value, num_bytes.value)
        return 0

    def cuMemcpyDtoH_v2(self, target: Any, source: Any, num_bytes: Any) -> int:
        ctypes.memmove(target.value, source.value, num_bytes.value)
        return 0


def test_the_driver_keeps_what_it_is_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ctypes, "CDLL", lambda name: Driver(num_gpus=2))
    gpu = CudaDriver(1)
    numbers = np.arange(5, dtype=np.float32)
    memory = gpu.upload(numbers)
    numbers[:] = 0
    assert memory == GpuMemory(memory.pointer, 5, np.dtype(np.float32), device=1, stream=0)
    assert gpu.download(memory).tolist() == [0, 1, 2, 3, 4]
    with pytest.raises(EnvironmentProblem, match="cuDeviceGet returned CUDA error 101 for GPU 2"):
        CudaDriver(2)


def test_a_machine_without_a_driver(monkeypatch: pytest.MonkeyPatch) -> None:
    def load(name: str) -> None:
        raise OSError(f"{name}: cannot open shared object file")

    monkeypatch.setattr(ctypes, "CDLL", load)
    with pytest.raises(EnvironmentProblem, match=r"neither the CUDA driver \(libcuda.so.1\) nor HIP"):
        CudaDriver(0)


class Mpi:
    """A world of one that carries messages between addresses, and is off by `wrong` in what it does to some of them."""

    rank = 0

    def __init__(self, gpu: CudaDriver, wrong_messages: float = 0) -> None:
        self._gpu, self._wrong_messages = gpu, wrong_messages

    def irecv(self, buffer: GpuMemory, source: int, tag: int = 0) -> Mpi:
        self._arriving = buffer
        return self

    def isend(self, buffer: GpuMemory, dest: int, tag: int = 0) -> Mpi:
        self._write(self._arriving, self._gpu.download(buffer) + self._wrong_messages)
        return self

    def wait(self) -> None:
        """Sent already."""

    def _write(self, memory: GpuMemory, values: np.ndarray) -> None:
        numbers = values.astype(np.float32)
        ctypes.memmove(memory.pointer, numbers.ctypes.data, memory.nbytes)


def test_wrong_numbers_are_no_proof(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ctypes, "CDLL", lambda name: Driver(num_gpus=1))
    gpu = CudaDriver(0)
    round_trip(Mpi(gpu), gpu)
    with pytest.raises(EnvironmentProblem, match="a message of 16 numbers in GPU memory returned 16 wrong ones"):
        round_trip(Mpi(gpu, wrong_messages=1), gpu)


def test_a_gpu_of_amd_is_reached_by_hip(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = Driver(num_gpus=2)

    def load(name: str) -> SimpleNamespace:
        if name != "libamdhip64.so.6":
            raise OSError(name)
        return SimpleNamespace(
            hipSetDevice=lambda device: driver.cuDeviceGet(None, device),
            hipMalloc=driver.cuMemAlloc_v2,
            hipMemcpyHtoD=driver.cuMemcpyHtoD_v2,
            hipMemcpyDtoH=driver.cuMemcpyDtoH_v2,
            hipDeviceSynchronize=driver.cuCtxSynchronize,
        )

    monkeypatch.setattr(ctypes, "CDLL", load)
    gpu = CudaDriver(1)
    assert gpu.download(gpu.upload(np.arange(3, dtype=np.float32))).tolist() == [0, 1, 2]
    with pytest.raises(EnvironmentProblem, match="hipSetDevice returned HIP error 101 for GPU 2"):
        CudaDriver(2)
