"""Lets a thread query events while another one captures a CUDA graph, as torch.compile's "reduce-overhead" does.

By default such a query fails, and spoils the capture. The driver has a call that permits it.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Any

_RELAXED = 2  # CU_STREAM_CAPTURE_MODE_RELAXED, and the same in HIP
_FUNCTIONS = {
    "libcuda.so.1": "cuThreadExchangeStreamCaptureMode",
    **{f"libamdhip64.so{version}": "hipThreadExchangeStreamCaptureMode" for version in ("", ".6", ".7")},
}


@contextmanager
def ignoring_captures() -> Iterator[None]:
    """Context for queries of events that were recorded outside a capture. The process must have used its GPU."""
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
