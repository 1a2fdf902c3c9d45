"""The interface of communication to array libraries, and how to find the library of an array.

Collectives work on C-contiguous NumPy buffers in host memory. A library converts its arrays to such a buffer: as a view
of their own memory if it is in the host and its numbers can be summed directly, otherwise by a copy. float16 and
bfloat16 are copied to float32, so sums accumulate in float32.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cache
from typing import Any, ClassVar, Protocol, cast

import numpy as np

from hpctrain.arrays.gpu import GpuArrays
from hpctrain.errors import CommunicationError


class ArrayLibrary(Protocol):
    """One array library, as used by communication.

    `array` is an array of that library, of any shape and dtype. A NumPy buffer for it has the same shape, is
    C-contiguous, and has the same dtype, or float32 for half precision.
    """

    def view(self, array: Any) -> np.ndarray | None:
        """The memory of `array` as a writable NumPy array, or None if a copy is needed."""

    def address(self, array: Any) -> int | None:
        """The start of `array` in host memory; None if it is not contiguous and writable host memory."""

    def obstacle(self, array: Any) -> str:
        """Why its numbers cannot be sent to other ranks, and what to do: "is sparse: ..."; empty if they can."""

    def is_overlapping(self, array: Any) -> bool:
        """Whether several elements may share memory: then results cannot be written there."""

    def mark_changed(self, array: Any) -> None:
        """Tell the library that communication changed the array: backward passes that need the old values then fail."""

    def to_host(self, array: Any) -> np.ndarray:
        """A copy of `array` in host memory, with a dtype suitable for sums in NumPy, once the array is `ready`."""

    def from_host(self, buffer: np.ndarray, array: Any) -> None:
        """Write `buffer` into `array`, rounding to its dtype."""

    def ready(self, array: Any) -> None:
        """Wait until the numbers of `array` are computed. Only this method waits for a GPU stream."""

    def empty(self, like: Any, length: int) -> Any:
        """A new 1-D array of `length` elements, of the dtype and on the device of `like`."""

    def wrap(self, memory: np.ndarray) -> Any:
        """An array that uses `memory`, with its shape and dtype; raises CommunicationError for a library without host
        arrays.
        """

    def norm(self, array: Any) -> float:
        """The Euclidean norm of a 1-D array, computed in float32 at least."""


def package_of(array: Any) -> str:
    """The package that `array` belongs to, by its type or a base class; "" for unknown packages."""
    return _package(type(array))  # type: ignore[arg-type] # mypy takes no type[Any] for hashable


def library_of(array: Any) -> ArrayLibrary:
    """The library that `array` belongs to. Imports nothing that the caller has not imported.

    Raises CommunicationError if the library of `array` is unknown.
    """
    return _library(type(array))  # type: ignore[arg-type] # as above


@cache
def _package(kind: type) -> str:
    if issubclass(kind, np.ndarray):
        return "numpy"
    roots = {base.__module__.partition(".")[0] for base in kind.__mro__}
    return next((package for package in ("torch", "cupy") if package in roots), "")


@cache
def _library(kind: type) -> ArrayLibrary:
    match _package(kind):
        case "numpy":
            from hpctrain.arrays.numpy_arrays import NumpyArrays

            return NumpyArrays()
        case "torch":
            from hpctrain.arrays.torch_arrays import TorchArrays

            return TorchArrays()
        case "cupy":
            from hpctrain.arrays.cupy_arrays import CupyArrays

            return CupyArrays()
    raise CommunicationError(
        f"cannot communicate a {kind.__module__}.{kind.__qualname__}: "
        "give a NumPy array, a CuPy array or a torch tensor"
    )


@cache  # NumPy takes 10 us to name a dtype, as long as a short collective
def dtype_name(dtype: Any) -> str:
    """The name of a dtype of any library, "float32" for torch.float32 too."""
    return str(dtype).removeprefix("torch.")


def gpu_arrays_of(array: Any) -> GpuArrays | None:
    """The library of an array in the memory of a CUDA GPU; None for any other array."""
    package = package_of(array)
    return device_arrays_of(array) if package == "cupy" or (package == "torch" and array.is_cuda) else None


def device_arrays_of(array: Any) -> GpuArrays:
    """The library of a CuPy array, or of a torch tensor on any device."""
    return cast(GpuArrays, library_of(array))


def namespace_of(array: Any) -> Any:
    """The module numpy, cupy or torch, for functions that all three have."""
    return sys.modules[package_of(array)]


def stream_of(array: Any) -> Callable[[], AbstractContextManager[Any]]:
    """A context in which another thread reads and writes `array` in order with the operations of this thread.

    Each thread has its own CUDA streams: without this context it would read data that a kernel is still computing. For
    an array in host memory it does nothing.
    """
    arrays = gpu_arrays_of(array)
    return nullcontext if arrays is None else arrays.stream(array)


def bits_of(array: Any) -> Any:
    """The same memory, for copies without arithmetic: half-precision numbers as 16-bit integers."""
    if array.itemsize != 2:
        return array
    if package_of(array) == "torch":
        import torch

        return array.detach().view(torch.int16)
    return array.view(np.int16)


def on_host(array: Any) -> np.ndarray:
    """The numbers of `array` in host memory, with its shape: without a copy if they are there already.

    Dtype: see `ArrayLibrary`.
    """
    library = library_of(array)
    view = library.view(array)
    return library.to_host(array) if view is None else view


class OnHost:
    """A NumPy view of an array of any library; only the parts that are read are copied to the host."""

    _dtypes: ClassVar[dict[tuple[type, Any], np.dtype[Any]]] = {}  # training waits while a save lists all arrays

    def __init__(self, array: Any) -> None:
        if (kind := (type(array), array.dtype)) not in self._dtypes:
            self._dtypes[kind] = on_host(array.reshape(-1)[:0]).dtype
        self.shape, self.dtype = tuple(array.shape), self._dtypes[kind]
        self.gpu_library = package_of(array) if gpu_arrays_of(array) else ""
        self._array = array

    def part(self, index: Any) -> Any:
        """Return a part of the array where it is."""
        return self._array[index]

    def __getitem__(self, rows: Any) -> np.ndarray:
        return on_host(self._array[rows])


@contextmanager
def host_buffer(array: Any) -> Iterator[np.ndarray]:
    """A host buffer with the contents of `array`, which are written back to `array` at the end of the context.

    It is the array's own memory if possible: then nothing is copied. Shape and dtype: see `ArrayLibrary`.
    """
    library = library_of(array)
    view = library.view(array)
    if view is not None:
        yield view
        return
    buffer = library.to_host(array)
    yield buffer
    library.from_host(buffer, array)
