"""The interface of collectives to arrays in GPU memory, for CuPy and torch.

A path (`collectives/device/`) works on a flat array: the array's own memory if its numbers can be summed directly,
otherwise a copy on the same GPU, with float16 and bfloat16 converted to float32. The conversion happens there and not
on the host, although twice the bytes then cross the bus: it takes almost no time on a GPU, but on a core it is another
pass over host memory, which is the bottleneck of a staged all-reduce.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np

from hpctrain.errors import EnvironmentProblem

PORTABLE = 1
"""cudaHostRegisterPortable: memory is page-locked for every CUDA context of the process."""


@dataclass(frozen=True)
class GpuMemory:
    """The location of a flat array, as passed to MPI and NCCL. It does not keep the array alive.

    Attributes:
        pointer: address in GPU memory.
        size: number of elements.
        dtype: of the elements.
        device: number of the GPU, as CUDA counts them in this process.
        stream: handle of the current CUDA stream, which orders accesses to the array.
    """

    pointer: int
    size: int
    dtype: np.dtype[Any]
    device: int
    stream: int

    @property
    def nbytes(self) -> int:
        """Number of bytes."""
        return self.size * self.dtype.itemsize

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        """The protocol by which libraries such as mpi4py exchange GPU memory (CUDA Array Interface, version 3)."""
        return {
            "shape": (self.size,),
            "typestr": self.dtype.str,
            "data": (self.pointer, False),
            "strides": None,
            "version": 3,
        }


class Copied(Protocol):
    """A copy in progress."""

    def synchronize(self) -> None:
        """Wait until it is complete."""


class Copies(Protocol):
    """Copies between one GPU and host memory, concurrent with GPU computations: one stream for each direction."""

    def pin(self, buffer: np.ndarray) -> Callable[[], None]:
        """Page-lock `buffer` with CUDA, which is required for asynchronous copies. Returns a function that undoes this.

        `buffer` is contiguous, of any shape and dtype. Raises EnvironmentProblem if CUDA refuses.
        """

    def fetch(self, source: Any, buffer: np.ndarray) -> Copied:
        """Start to copy a piece of a flat array into `buffer`, of the same length and dtype."""

    def store(self, buffer: np.ndarray, target: Any) -> Copied:
        """Start to copy `buffer` into a piece of a flat array, of the same length and dtype."""


class GpuArrays(Protocol):
    """Additional methods of an `ArrayLibrary` for arrays in GPU memory."""

    def ready(self, array: Any) -> None:
        """Wait until the numbers of `array` are computed. Only this method waits for a GPU stream."""

    def on_gpu_of(self, array: Any) -> AbstractContextManager[Any]:
        """Context in which the GPU of `array` is the current one; required by the following methods."""

    def stream(self, array: Any) -> Callable[[], AbstractContextManager[Any]]:
        """A context in which another thread works on that GPU and on this thread's current stream there.

        The GPU stays the current one of that thread: going back to GPU 0 would create a context on it.
        """

    def device(self, array: Any) -> int:
        """The number of its GPU; -1 for the CPU."""

    def flat(self, array: Any, *, widen: bool = True) -> Any:
        """A contiguous 1-D array on the same GPU, the memory of `array` or a copy; `widen`: in a dtype for sums."""

    def start_copy(self, flat: Any, pinned: np.ndarray) -> None:
        """Start to copy `flat` into page-locked memory of the same length and dtype. `ready` waits for that."""

    def write_back(self, flat: Any, array: Any) -> None:
        """Copy `flat`, created from `array`, back to it; does nothing if they share memory."""

    def memory(self, flat: Any) -> GpuMemory:
        """The location of `flat`. Raises CommunicationError if NumPy does not have its dtype."""

    def copies(self, device: int) -> Copies:
        """An object for copies between that GPU and the host."""


def not_pinned(num_bytes: int, device: int, why: str) -> EnvironmentProblem:
    """The error of `Copies.pin`."""
    return EnvironmentProblem(
        f"CUDA does not page-lock {num_bytes / 2**20:.1f} MiB of host memory for copies to and from GPU {device}: {why}"
    )
