"""Compiles a kernel for a real GPU with NVIDIA's own compiler, which needs no driver."""

import ctypes
from functools import cache

from cupy_on_host.compiler import INCLUDE

_CUDA = INCLUDE.parents[2] / "nvidia" / "cu13"
_FOLDERS = INCLUDE, _CUDA / "include", *(INCLUDE / "cupy" / "_cccl" / name for name in ("libcudacxx", "thrust", "cub"))
_OPTIONS_OF_CUPY = "--std=c++17", "--device-as-default-execution-space"


@cache
def _library():
    ctypes.CDLL(next(_CUDA.glob("lib/libnvrtc-builtins.so.*")))
    return ctypes.CDLL(_CUDA / "lib" / "libnvrtc.so.13")


def assembly_of(source, architecture):
    """The kernel in PTX. Fails with the log of the compiler."""
    nvrtc, program, size = _library(), ctypes.c_void_p(), ctypes.c_size_t()
    assert nvrtc.nvrtcCreateProgram(ctypes.byref(program), source.encode(), b"kernel.cu", 0, None, None) == 0
    options = [f"-arch={architecture}", *_OPTIONS_OF_CUPY, *(f"-I{folder}" for folder in _FOLDERS)]
    words = (ctypes.c_char_p * len(options))(*(option.encode() for option in options))
    has_failed = nvrtc.nvrtcCompileProgram(program, len(options), words)
    nvrtc.nvrtcGetProgramLogSize(program, ctypes.byref(size))
    log = ctypes.create_string_buffer(size.value)
    nvrtc.nvrtcGetProgramLog(program, log)
    assert not has_failed, f"error {has_failed}: {log.value.decode()}"
    nvrtc.nvrtcGetPTXSize(program, ctypes.byref(size))
    assembly = ctypes.create_string_buffer(size.value)
    nvrtc.nvrtcGetPTX(program, assembly)
    nvrtc.nvrtcDestroyProgram(ctypes.byref(program))
    return assembly.value.decode()
