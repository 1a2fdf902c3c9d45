"""Loads device.cpp, and declares its functions."""

from __future__ import annotations

import ctypes
import os
import sys
from ctypes import c_bool, c_char_p, c_int, c_int64, c_size_t, c_void_p
from functools import partial
from typing import Any

from cuda_emulator import build

COUNTERS = ("host_waits", "bytes_to_host", "bytes_to_device", "kernels")
OnWait = ctypes.CFUNCTYPE(None, c_char_p)
FinishCommunication = ctypes.CFUNCTYPE(None)


class Shared(ctypes.Structure):
    """See streams.h."""

    _fields_ = (
        *((name, c_int64) for name in (*COUNTERS, "contexts", "num_devices", "total_memory")),
        ("on_wait", OnWait),
        ("finish_communication", FinishCommunication),
    )


def _load() -> ctypes.CDLL:
    if "torch" in sys.modules:
        raise ImportError("import cuda_emulator before torch, which looks for CUDA only once")
    folder = build.torch_folder() / "lib"
    ctypes.CDLL(str(folder / "libtorch_global_deps.so"), ctypes.RTLD_GLOBAL)
    ctypes.CDLL(str(folder / "libtorch_cpu.so"))
    return ctypes.CDLL(str(build.device_library()))


def _raise_error(message: bytes | None, *_: object) -> None:
    if message is not None:
        raise RuntimeError(message.decode())


def _function(name: str, result: Any, *arguments: Any) -> Any:
    function = getattr(_library, f"emulator_{name}")
    function.restype, function.argtypes = result, arguments
    if result is c_char_p:
        function.errcheck = _raise_error
    return partial(function)  # torch.compile needs a hash


_library = _load()
device_count = _function("device_count", c_int)
get_device = _function("get_device", c_int)
set_device = _function("set_device", None, c_int)
create_context = _function("create_context", None, c_int)
pin = _function("pin", None, c_void_p, c_size_t)
unpin = _function("unpin", None, c_void_p)
host_address = _function("host_address", c_void_p, c_void_p)
set_default_generator = _function("set_default_generator", None, c_void_p)
resize = _function("resize", c_char_p, c_void_p, c_size_t)
access = _function("access", c_char_p, c_void_p, c_size_t, c_size_t, c_bool, c_char_p)

shared = _function("shared", ctypes.POINTER(Shared))().contents
shared.total_memory = int(os.environ.get("CUDA_EMULATOR_MEMORY", 16 << 30))
