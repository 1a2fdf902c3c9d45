"""CuPy arrays, as used by communication. Imported only if a CuPy array is used.

CuPy has a current stream for each thread and GPU, and computes on the current GPU, not on that of its arrays. So every
operation here first makes the array's GPU the current one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

import cupy
import numpy as np

from hpctrain.arrays.gpu import PORTABLE, Copied, GpuMemory, not_pinned
from hpctrain.arrays.numpy_arrays import summable
from hpctrain.arrays.overlap import overlaps
from hpctrain.errors import CommunicationError


class CupyArrays:
    """Implements `ArrayLibrary` and `GpuArrays` for cupy.ndarray."""

    def view(self, array: Any) -> np.ndarray | None:
        """None: the memory is on the GPU."""
        return None

    def address(self, array: Any) -> int | None:
        """None: the memory is on the GPU."""
        return None

    def obstacle(self, array: Any) -> str:
        """None: all dtypes are numeric."""
        return ""

    def is_overlapping(self, array: Any) -> bool:
        """Determined by its strides."""
        return not array.flags.c_contiguous and overlaps(array.shape, array.strides, array.itemsize)

    def mark_changed(self, array: Any) -> None:
        """Does nothing: there are no backward passes."""

    def to_host(self, array: Any) -> np.ndarray:
        """A copy on the host, float16 widened to float32 on the GPU."""
        self.ready(array)
        with array.device:
            host = cupy.asnumpy(array.astype(summable(array.dtype), copy=False))
            return np.asarray(host, order="C")  # np.ascontiguousarray would give a 0-D array an axis

    def from_host(self, buffer: np.ndarray, array: Any) -> None:
        """Write into the array, rounding to its dtype."""
        with array.device:
            array[...] = cupy.asarray(buffer.astype(array.dtype, copy=False))

    def ready(self, array: Any) -> None:
        """Wait for the current stream of this thread on the array's GPU."""
        with array.device:
            cupy.cuda.get_current_stream().synchronize()

    def empty(self, like: Any, length: int) -> Any:
        """A new 1-D array of the dtype and on the device of `like`."""
        with like.device:
            return cupy.empty(length, like.dtype)

    def wrap(self, memory: np.ndarray) -> Any:
        """Raises an error, because CuPy has no arrays in host memory."""
        raise CommunicationError("CuPy arrays lie in the memory of a GPU, which the ranks of a node do not share")

    def norm(self, array: Any) -> float:
        """The Euclidean norm."""
        with array.device:
            return float(cupy.linalg.norm(array.astype(summable(array.dtype), copy=False)))

    def on_gpu_of(self, array: Any) -> AbstractContextManager[Any]:
        """Uses cupy.cuda.Device."""
        device: AbstractContextManager[Any] = array.device
        return device

    def stream(self, array: Any) -> Callable[[], AbstractContextManager[Any]]:
        """CuPy requires the GPU to be the current one when a stream is entered."""
        with array.device as device:
            return partial(_on, device, cupy.cuda.get_current_stream())

    def device(self, array: Any) -> int:
        """The number of its GPU."""
        return int(array.device.id)

    def flat(self, array: Any, *, widen: bool = True) -> Any:
        """A copy if it is strided, or widened from half precision."""
        return cupy.ascontiguousarray(array.astype(summable(array.dtype), copy=False) if widen else array).reshape(-1)

    def start_copy(self, flat: Any, pinned: np.ndarray) -> None:
        """Runs on the current stream."""
        flat.data.copy_to_host_async(pinned.ctypes.data, pinned.nbytes, cupy.cuda.get_current_stream())

    def write_back(self, flat: Any, array: Any) -> None:
        """Runs on the current stream."""
        if flat.data.ptr != array.data.ptr:
            array[...] = flat.reshape(array.shape).astype(array.dtype, copy=False)

    def memory(self, flat: Any) -> GpuMemory:
        """The stream is the current one of this thread on that GPU."""
        return GpuMemory(flat.data.ptr, flat.size, flat.dtype, flat.device.id, cupy.cuda.get_current_stream().ptr)

    def copies(self, device: int) -> CupyCopies:
        """Uses two separate streams."""
        return CupyCopies(device)


@contextmanager
def _on(device: Any, stream: Any) -> Iterator[None]:
    device.use()
    with stream:
        yield


class CupyCopies:
    """Implements `Copies`. The streams do not wait for CUDA's default stream, and it does not wait for them."""

    def __init__(self, device: int) -> None:
        self._device = cupy.cuda.Device(device)
        with self._device:
            self._fetching = cupy.cuda.Stream(non_blocking=True)
            self._storing = cupy.cuda.Stream(non_blocking=True)

    def pin(self, buffer: np.ndarray) -> Callable[[], None]:
        """Uses cudaHostRegister."""
        pointer = buffer.ctypes.data
        try:
            with self._device:
                cupy.cuda.runtime.hostRegister(pointer, buffer.nbytes, PORTABLE)
        except cupy.cuda.runtime.CUDARuntimeError as error:
            raise not_pinned(buffer.nbytes, self._device.id, str(error)) from error
        return partial(cupy.cuda.runtime.hostUnregister, pointer)

    def fetch(self, source: Any, buffer: np.ndarray) -> Copied:
        """Uses the stream for copies from the GPU."""
        with self._device:
            source.data.copy_to_host_async(buffer.ctypes.data, buffer.nbytes, self._fetching)
            return self._recorded(self._fetching)

    def store(self, buffer: np.ndarray, target: Any) -> Copied:
        """Uses the stream for copies to the GPU."""
        with self._device:
            target.data.copy_from_host_async(buffer.ctypes.data, buffer.nbytes, self._storing)
            return self._recorded(self._storing)

    def _recorded(self, stream: Any) -> Copied:
        event: Copied = stream.record(cupy.cuda.Event(disable_timing=True))
        return event
