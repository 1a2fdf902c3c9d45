"""Test for CUDA-aware MPI: reads and writes GPU memory in a child process, which may crash.

An MPI built without CUDA treats an address in GPU memory as one in host memory, and crashes. So `python -m
hpctrain.launch.cuda_probe GPU`, a world of one, sends itself arrays in GPU memory. Exit code 0 is the proof. It calls
the CUDA driver or AMD's HIP directly, so neither CuPy nor torch is needed.

It cannot test transfers between two GPUs, which would need a second rank.
"""

from __future__ import annotations

import ctypes
import resource
import signal
import subprocess
import sys
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, Protocol

from hpctrain.errors import EnvironmentProblem
from hpctrain.launch.environment import detect_launcher, prepare_mpi, without_launcher

if TYPE_CHECKING:
    import numpy as np

    from hpctrain.arrays.gpu import GpuMemory
    from hpctrain.comm.communicator import Communicator

LIMIT_SECONDS = 60
LENGTHS = (16, 2**20)
"""Lengths of messages in numbers of four bytes: MPI sends short and long ones in different ways."""

_LIBRARIES = {"CUDA": ["libcuda.so.1"], "HIP": [f"libamdhip64.so{version}" for version in ("", ".7", ".6", ".5")]}
_IN_HIP = {
    "cuMemAlloc_v2": "hipMalloc",
    "cuMemcpyHtoD_v2": "hipMemcpyHtoD",
    "cuMemcpyDtoH_v2": "hipMemcpyDtoH",
    "cuCtxSynchronize": "hipDeviceSynchronize",
}


def prove_cuda_aware(device: int) -> None:
    """Check that MPI reads and writes memory of GPU `device` (number in this process).

    The first call starts a child process; the result is cached. Raises EnvironmentProblem with the reason if it fails.
    """
    if obstacle := _obstacle(device):
        raise EnvironmentProblem(obstacle)


@cache
def _obstacle(device: int) -> str:
    command = [sys.executable, "-m", "hpctrain.launch.cuda_probe", str(device)]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=LIMIT_SECONDS, env=without_launcher(), check=False
        )
    except subprocess.TimeoutExpired:
        return f"MPI did not return a test message in GPU memory within {LIMIT_SECONDS} s"
    if done.returncode < 0:
        ended = signal.Signals(-done.returncode).name
        return f"MPI cannot read GPU memory: the test process was ended by {ended}"
    if done.returncode > 0:
        last = [line.strip() for line in done.stderr.splitlines() if line.strip()][-1:]
        said = last[0] if last else f"exit code {done.returncode}"
        return f"MPI failed to read and write GPU memory: {said}"
    return ""


class GpuDriver(Protocol):
    """Memory of a GPU, which the host can only copy."""

    def upload(self, values: np.ndarray) -> GpuMemory:
        """Copy contiguous `values` to the GPU."""

    def download(self, memory: GpuMemory) -> np.ndarray:
        """Copy an array from the GPU."""


def round_trip(comm: Communicator, gpu: GpuDriver) -> None:
    """Send numbers on the GPU to this rank itself; raises EnvironmentProblem for wrong results."""
    import numpy as np

    from hpctrain.comm.communicator import sendrecv

    for length in LENGTHS:
        numbers = np.arange(1, length + 1, dtype=np.float32)
        outgoing, incoming = gpu.upload(numbers), gpu.upload(np.zeros_like(numbers))
        here: Any = outgoing  # a buffer for MPI, but not a NumPy array
        there: Any = incoming
        sendrecv(comm, here, comm.rank, there, comm.rank)
        if wrong := int((gpu.download(incoming) != numbers).sum()):
            raise EnvironmentProblem(f"a message of {length} numbers in GPU memory returned {wrong} wrong ones")


def _load_driver() -> tuple[str, ctypes.CDLL]:
    """The name of the platform, and its library."""
    for platform, names in _LIBRARIES.items():
        for name in names:
            with suppress(OSError):
                return platform, ctypes.CDLL(name)
    raise EnvironmentProblem("neither the CUDA driver (libcuda.so.1) nor HIP (libamdhip64.so) is in the library path")


class CudaDriver:
    """Implements `GpuDriver` by the library of NVIDIA's driver, or by HIP, which has the same functions."""

    def __init__(self, device: int) -> None:
        """Raises EnvironmentProblem if there is no driver or no such GPU."""
        self._platform, self._library = _load_driver()
        self._device = device
        if self._platform == "HIP":
            self._call("hipSetDevice", ctypes.c_int(device))
            return
        handle, context = ctypes.c_int(), ctypes.c_void_p()
        self._call("cuInit", ctypes.c_uint(0))
        self._call("cuDeviceGet", ctypes.byref(handle), ctypes.c_int(device))
        self._call("cuDevicePrimaryCtxRetain", ctypes.byref(context), handle)
        self._call("cuCtxSetCurrent", context)

    def upload(self, values: np.ndarray) -> GpuMemory:
        """The memory is never freed, because the process ends soon."""
        from hpctrain.arrays.gpu import GpuMemory

        pointer, num_bytes = ctypes.c_uint64(), ctypes.c_size_t(values.nbytes)
        self._call("cuMemAlloc_v2", ctypes.byref(pointer), num_bytes)
        self._call("cuMemcpyHtoD_v2", pointer, ctypes.c_void_p(values.ctypes.data), num_bytes)
        self._call("cuCtxSynchronize")  # the copy may return before the numbers have arrived
        return GpuMemory(pointer.value, values.size, values.dtype, self._device, stream=0)

    def download(self, memory: GpuMemory) -> np.ndarray:
        """Wait until all work on the GPU is done."""
        import numpy as np

        values = np.empty(memory.size, memory.dtype)
        self._call("cuCtxSynchronize")
        self._call(
            "cuMemcpyDtoH_v2",
            ctypes.c_void_p(values.ctypes.data),
            ctypes.c_uint64(memory.pointer),
            ctypes.c_size_t(memory.nbytes),
        )
        return values

    def _call(self, function: str, *arguments: Any) -> None:
        if self._platform == "HIP":
            function = _IN_HIP.get(function, function)
        if error := getattr(self._library, function)(*arguments):
            raise EnvironmentProblem(f"{function} returned {self._platform} error {error} for GPU {self._device}")


def _main(device: int) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a crash is a valid result, and must not leave a core file
    from hpctrain.comm.mpi import start, world

    prepare_mpi(detect_launcher())
    start()  # before the GPU is used, as in a job
    try:
        round_trip(world(), CudaDriver(device))
    except EnvironmentProblem as problem:
        sys.exit(str(problem))


if __name__ == "__main__":
    _main(int(sys.argv[1]))
