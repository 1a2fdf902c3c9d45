"""`DeviceQueue`: operations for which a stream of the GPU waits, as the stall watch sees them.

The host only queues such an operation. If it never ends, the rank hangs later, in some wait for its GPU, outside any
recorded call.
"""

from __future__ import annotations

import ctypes
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

IsDone = Callable[[], bool]

_MOST_OPERATIONS = 4096  # more than CUDA queues before the host waits; without a stall watch nobody removes them
_RELAXED = 2  # CU_STREAM_CAPTURE_MODE_RELAXED, and the same in HIP
_FUNCTIONS = {
    "libcuda.so.1": "cuThreadExchangeStreamCaptureMode",
    **{f"libamdhip64.so{version}": "hipThreadExchangeStreamCaptureMode" for version in ("", ".6", ".7")},
}


class DeviceQueue:
    """The operations of one communicator, oldest first."""

    def __init__(self, error: Callable[[], str], close: Callable[[], None]) -> None:
        """`error` returns the asynchronous error of the communicator, and `close` releases it."""
        self._error, self._close = error, close
        self._operations: deque[tuple[bytes, IsDone]] = deque(maxlen=_MOST_OPERATIONS)
        self._lock = threading.Lock()
        self._is_closed = False

    def add(self, record: bytes, is_done: IsDone) -> None:
        """A stream waits for the operation with this flight record."""
        with self._lock:
            self._operations.append((record, is_done))

    def look(self) -> tuple[bytes, str]:
        """The record of the oldest operation that is not complete, and the error; each may be empty. Any thread."""
        with self._lock:
            if self._is_closed:
                return b"", ""
            try:
                if self._operations:
                    with ignoring_captures():
                        while self._operations and self._operations[0][1]():
                            self._operations.popleft()
                error = self._error()
            except RuntimeError as failure:  # of CUDA
                error = str(failure).partition("\n")[0]
            return self._operations[0][0] if self._operations else b"", error

    def close(self) -> None:
        """Release the communicator, once. All its ranks."""
        with self._lock:
            was_closed, self._is_closed = self._is_closed, True
            self._operations.clear()
        if not was_closed:
            self._close()


@contextmanager
def ignoring_captures() -> Iterator[None]:
    """Context for queries of events that were recorded outside a capture. The process must have used its GPU.

    While another thread captures a CUDA graph, as torch.compile's "reduce-overhead" does, such a query fails by
    default, and spoils the capture. The driver has a call that permits it.
    """
    exchange_mode = _find_function()
    mode = ctypes.pointer(ctypes.c_int(_RELAXED))
    exchange_mode(mode)
    try:
        yield
    finally:
        exchange_mode(mode)


@cache
def _find_function() -> Callable[[Any], object]:
    """Search only the libraries that are loaded already."""
    for library, name in _FUNCTIONS.items():
        with suppress(OSError, AttributeError):
            return ctypes.CDLL(library, os.RTLD_NOLOAD)[name]
    return lambda _: None
