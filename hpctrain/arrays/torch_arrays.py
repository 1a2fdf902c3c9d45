"""Torch tensors, as used by communication. Imported only if a tensor is used."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache, partial
from typing import Any

import numpy as np
import torch
from torch.autograd.graph import increment_version

from hpctrain.arrays.gpu import PORTABLE, Copied, GpuMemory, not_pinned
from hpctrain.arrays.overlap import overlaps
from hpctrain.errors import CommunicationError

# Half precision is summed in float32: NumPy has no bfloat16, and 16 bits lose too much in a sum over many ranks.
_COPIED_AS = {torch.float16: torch.float32, torch.bfloat16: torch.float32}


class TorchArrays:
    """Implements `ArrayLibrary` for torch.Tensor, and `GpuArrays` for tensors on a CUDA GPU."""

    def view(self, array: torch.Tensor) -> np.ndarray | None:
        """The tensor's memory as a NumPy array, if it `is_plain` and has a dtype that NumPy can sum."""
        try:
            if array.dtype in _COPIED_AS or not is_plain(array):
                return None
            return (array.detach() if array.requires_grad else array).numpy()
        except (TypeError, RuntimeError):  # no dense numbers that NumPy has: see `obstacle`
            return None

    def address(self, array: torch.Tensor) -> int | None:
        """For tensors that are `is_plain`."""
        return array.data_ptr() if is_plain(array) else None

    def obstacle(self, array: torch.Tensor) -> str:
        """Numbers stored in a format that NumPy does not support, or not stored at all."""
        return _obstacle(array.layout, array.dtype, array.is_meta)

    def is_overlapping(self, array: torch.Tensor) -> bool:
        """Determined by its strides."""
        return not array.is_contiguous() and overlaps(array.shape, array.stride(), 1)

    def mark_changed(self, array: torch.Tensor) -> None:
        """Increase the version of the tensor, like torch's own operations in place."""
        increment_version(array)

    def to_host(self, array: torch.Tensor) -> np.ndarray:
        """A copy on the host; half precision is converted to float32, on the GPU if the tensor is there."""
        self.ready(array)
        dtype = _COPIED_AS.get(array.dtype, array.dtype)
        source = array.detach().to(dtype) if array.is_cuda else array.detach()
        return source.to("cpu", dtype, copy=True, memory_format=torch.contiguous_format).numpy()

    def from_host(self, buffer: np.ndarray, array: torch.Tensor) -> None:
        """Write into the tensor, rounding to its dtype."""
        with torch.no_grad():
            array.copy_(torch.from_numpy(buffer))

    def ready(self, array: torch.Tensor) -> None:
        """Wait for the current stream of this thread on the tensor's GPU."""
        if array.is_cuda:
            torch.cuda.current_stream(array.device).synchronize()

    def empty(self, like: torch.Tensor, length: int) -> torch.Tensor:
        """A new 1-D tensor of the dtype and on the device of `like`."""
        return torch.empty(length, dtype=like.dtype, device=like.device)

    def wrap(self, memory: np.ndarray) -> torch.Tensor:
        """Uses torch.from_numpy."""
        return torch.from_numpy(memory)

    def norm(self, array: torch.Tensor) -> float:
        """The Euclidean norm."""
        return float(torch.linalg.vector_norm(array.detach(), dtype=_COPIED_AS.get(array.dtype, array.dtype)))

    def on_gpu_of(self, array: torch.Tensor) -> AbstractContextManager[Any]:
        """Uses torch.cuda.device."""
        return torch.cuda.device(array.device) if array.is_cuda else nullcontext()

    def stream(self, array: torch.Tensor) -> Callable[[], AbstractContextManager[Any]]:
        """Uses torch.cuda.stream."""
        return partial(_on, torch.cuda.current_stream(array.device))

    def device(self, array: torch.Tensor) -> int:
        """The number of its GPU; -1 for the CPU."""
        return array.get_device()

    def flat(self, array: torch.Tensor, *, widen: bool = True) -> torch.Tensor:
        """A copy if it is strided, a lazy conjugate, or widened from half precision."""
        source = array.detach() if _has_memory(array) else array.detach().clone()
        plain = source.resolve_conj().resolve_neg().contiguous().view(-1)
        return plain.to(_COPIED_AS.get(plain.dtype, plain.dtype)) if widen else plain

    def start_copy(self, flat: torch.Tensor, pinned: np.ndarray) -> None:
        """Runs on the current stream."""
        torch.from_numpy(pinned).copy_(flat, non_blocking=True)

    def write_back(self, flat: torch.Tensor, array: torch.Tensor) -> None:
        """Runs on the current stream."""
        if not _has_memory(array) or flat.data_ptr() != array.data_ptr():
            with torch.no_grad():
                array.copy_(flat.view(array.shape))

    def memory(self, flat: torch.Tensor) -> GpuMemory:
        """The stream is the current one of this thread on that GPU."""
        stream = torch.cuda.current_stream(flat.device).cuda_stream
        return GpuMemory(flat.data_ptr(), flat.numel(), _numpy_dtype(flat.dtype), flat.get_device(), stream)

    def copies(self, device: int) -> TorchCopies:
        """Uses two streams of torch's pool."""
        return TorchCopies(device)


class TorchCopies:
    """Implements `Copies`."""

    def __init__(self, device: int) -> None:
        self._device = device
        self._fetching = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._storing = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]

    def pin(self, buffer: np.ndarray) -> Callable[[], None]:
        """Uses cudaHostRegister."""
        cudart: Any = torch.cuda.cudart()  # type: ignore[no-untyped-call]
        pointer = buffer.ctypes.data
        with torch.cuda.device(self._device):
            error = int(cudart.cudaHostRegister(pointer, buffer.nbytes, PORTABLE))
        if error:
            with suppress(Exception):  # CUDA reports the error once more, at the next launch of a kernel
                torch.ones(1, device=torch.device("cuda", self._device))
            raise not_pinned(buffer.nbytes, self._device, f"error {error} of cudaHostRegister")
        return partial(cudart.cudaHostUnregister, pointer)

    def fetch(self, source: torch.Tensor, buffer: np.ndarray) -> Copied:
        """Uses the stream for copies from the GPU."""
        with torch.cuda.stream(self._fetching):
            torch.from_numpy(buffer).copy_(source, non_blocking=True)
            return _recorded(self._fetching)

    def store(self, buffer: np.ndarray, target: torch.Tensor) -> Copied:
        """Uses the stream for copies to the GPU."""
        with torch.cuda.stream(self._storing):
            target.copy_(torch.from_numpy(buffer), non_blocking=True)
            return _recorded(self._storing)


def is_plain(tensor: torch.Tensor) -> bool:
    """Whether MPI and NumPy can use its memory: contiguous, aligned, on the CPU, and not lazily conjugated.

    Weights that safetensors maps from a file may begin at any byte.
    """
    plain = tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()
    return plain and tensor.is_cpu and _has_memory(tensor) and not tensor.data_ptr() % tensor.itemsize


def _has_memory(tensor: torch.Tensor) -> bool:
    """False for subclasses that compute their values, such as sharded weights: only torch can write to them."""
    return type(tensor).__torch_dispatch__ is torch.Tensor.__torch_dispatch__


@cache
def _obstacle(layout: torch.layout, dtype: torch.dtype, is_meta: bool) -> str:
    if is_meta:
        return 'has no numbers (device "meta"): give it some, e.g. by to_empty() and an initialisation'
    if layout != torch.strided:
        return f"is not dense ({layout}): give it as a dense tensor, by to_dense()"
    if dtype in (torch.qint8, torch.quint8, torch.qint32):
        return f"is quantised ({dtype}): give it as float32, by dequantize()"
    try:
        torch.empty(0, dtype=_COPIED_AS.get(dtype, dtype)).numpy()
    except TypeError:
        return f"is of {dtype}, which no rank can sum: convert it, e.g. to float32 or complex64"
    return ""


@contextmanager
def _on(stream: torch.cuda.Stream) -> Iterator[None]:
    torch.cuda.set_device(stream.device)
    with torch.cuda.stream(stream):
        yield


def _recorded(stream: torch.cuda.Stream) -> Copied:
    event: Copied = stream.record_event()
    return event


def _numpy_dtype(dtype: torch.dtype) -> np.dtype[Any]:
    try:
        return torch.empty(0, dtype=dtype).numpy().dtype
    except TypeError as error:
        raise CommunicationError(f"cannot communicate numbers of {dtype}: convert them, e.g. to float32") from error
