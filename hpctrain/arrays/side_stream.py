"""`SideStream`: a second CUDA stream, for work that runs beside the next step without a thread."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from hpctrain.arrays.library import gpu_arrays_of, namespace_of, package_of


class SideStream:
    """For the GPU of a torch tensor or a CuPy array. For a tensor on the CPU, the work is done at once."""

    def __init__(self, like: Any) -> None:
        self._cuda, self._device = namespace_of(like).cuda, like.device
        self._is_torch = package_of(like) == "torch"
        self._stream: Any = None
        if arrays := gpu_arrays_of(like):
            with arrays.on_gpu_of(like):
                self._stream = self._cuda.Stream() if self._is_torch else self._cuda.Stream(non_blocking=True)
                # The memory of a dropped model must not be reused while this stream writes there.
                weakref.finalize(self, _follow, self._device, self._current(), self._stream).atexit = False

    @contextmanager
    def fork(self) -> Iterator[None]:
        """Context whose work follows all that is queued so far. Its arrays must be kept, and not used, until `join`."""
        if self._stream is None:
            yield
            return
        _follow(self._device, self._stream, self._current())
        with self._cuda.stream(self._stream) if self._is_torch else self._stream:
            yield

    def join(self) -> None:
        """Let the current stream wait for that work; the host goes on."""
        if self._stream is not None:
            _follow(self._device, self._current(), self._stream)

    def _current(self) -> Any:
        return self._cuda.current_stream(self._device) if self._is_torch else self._cuda.get_current_stream()


def _follow(device: Any, stream: Any, earlier: Any) -> None:
    """Let `stream` wait for what is queued on another one."""
    if hasattr(stream, "wait_stream"):
        stream.wait_stream(earlier)
    else:
        with device:  # CuPy creates the event on the current GPU
            stream.wait_event(earlier.record())
