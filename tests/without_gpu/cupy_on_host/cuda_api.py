"""CUDA's runtime and driver in host memory.

CuPy's Cython modules reach CUDA through two tables of function pointers, which each reads when it is imported. So the
tables are replaced before `import cupy`.
"""

import ctypes
import itertools
import mmap
import os
import threading

from cupy_on_host.counts import BLOCK_BYTES, LAUNCHES, MOVED, WAITS

KERNELS = [None]  # the name and the function of each loaded module, whose handle is its place here
_TO_GPU, _TO_HOST = 1, 2
_ATTRIBUTES = {75: 9, 76: 0}  # compute capability 9.0
_MEMORY = {}  # by address
_CURRENT = threading.local()
_HANDLES = itertools.count(16)
_new_capsule = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_char_p, ctypes.c_void_p)(
    ("PyCapsule_New", ctypes.pythonapi)
)


def install():
    from cupy_backends.cuda.api import runtime

    num_gpus = len(os.environ.get("CUDA_VISIBLE_DEVICES", "0,1,2,3").split(","))
    answers = {
        "getDeviceCount": num_gpus,
        "getDeviceProperties": {"warpSize": 32, "name": b"host"},
        "memGetInfo": (2**36, 2**36),
        "eventElapsedTime": 1.0,
        **dict.fromkeys(("runtimeGetVersion", "driverGetVersion"), 13000),
        **dict.fromkeys(("eventQuery", "streamQuery", "streamIsCapturing", "pointerGetMemoryType"), 0),
        **dict.fromkeys(("_ensure_context", "eventRecord", "eventDestroy", "streamDestroy", "streamWaitEvent")),
        **dict.fromkeys(("hostRegister", "hostUnregister")),
    }
    creators = ("eventCreate", "eventCreateWithFlags", "streamCreate", "streamCreateWithFlags")
    _replace(
        runtime,
        **{name: _answering(answer) for name, answer in answers.items()},
        **dict.fromkeys((*creators, "streamCreateWithPriority"), lambda *_: next(_HANDLES)),
        **dict.fromkeys(("deviceSynchronize", "streamSynchronize", "eventSynchronize"), _wait),
        getDevice=lambda *_: getattr(_CURRENT, "gpu", 0),
        setDevice=lambda gpu, *_: setattr(_CURRENT, "gpu", gpu),
        deviceGetAttribute=lambda attribute, *_: _ATTRIBUTES.get(attribute, 1024),
        deviceGetPCIBusId=lambda gpu, *_: f"0000:{gpu:02X}:00.0",
        malloc=_allocate,
        hostAlloc=_allocate,
        free=_free,
        freeHost=_free,
        memcpy=_copy_and_wait,
        memcpyAsync=_copy,
        memset=_fill,
        memsetAsync=_fill,
    )
    from cupy_backends.cuda.api import driver  # it reads the runtime's table

    _replace(
        driver,
        moduleLoadData=lambda number, *_: int(number),
        moduleGetFunction=lambda module, *_: module,
        moduleUnload=_answering(None),
        launchKernel=_launch,
    )


def _replace(module, **functions):
    """For callers in Cython and in Python. The name of a capsule is the signature of its function."""
    for name, function in functions.items():
        signature = repr(module.__pyx_capi__[name]).split('"')[1]
        result, arguments = signature.removesuffix(")").split("(")
        types = [_c_type(text) for text in (result, *arguments.split(",")) if text != "void"]
        pointer, label = ctypes.CFUNCTYPE(*types)(function), signature.encode()
        ctypes.pythonapi.Py_IncRef(ctypes.py_object((pointer, label)))  # CuPy still calls while the interpreter ends
        module.__pyx_capi__[name] = _new_capsule(ctypes.cast(pointer, ctypes.c_void_p), label, None)
        setattr(module, name, function)


def _c_type(text):
    types = {"PyObject": ctypes.py_object, "int": ctypes.c_int, "unsigned": ctypes.c_uint, "float": ctypes.c_float}
    return types.get(text.split()[0], ctypes.c_ssize_t)


def _answering(answer):
    return lambda *_: answer


def _wait(*_):
    WAITS[threading.get_ident()] += 1


def _allocate(size, *_):
    """Pages that nobody touches cost nothing, so large models can be counted."""
    memory = mmap.mmap(-1, size or 1, flags=mmap.MAP_PRIVATE)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    _MEMORY[address] = memory
    return address


def _free(address, *_):
    if _MEMORY:  # None while the interpreter ends
        _MEMORY.pop(address, None)


def _copy(target, source, size, kind, *_):
    LAUNCHES[{_TO_GPU: "copy to the GPU", _TO_HOST: "copy to the host"}.get(kind, "copy")] += 1
    if kind not in (_TO_GPU, _TO_HOST):
        MOVED[0] += 2 * size
    ctypes.memmove(target, source, size)


def _copy_and_wait(*arguments):
    _copy(*arguments)
    _wait()


def _fill(target, value, size, *_):
    LAUNCHES["fill"] += 1
    MOVED[0] += size
    ctypes.memset(target, value, size)


def _launch(function, *arguments):
    name, run = KERNELS[function]
    LAUNCHES[name] += 1
    parameters = arguments[8]  # after the grid, the block, the shared memory and the stream
    num_blocks, before = arguments[0], MOVED[0]
    run(ctypes.c_void_p(parameters), MOVED)
    BLOCK_BYTES[name] = max(BLOCK_BYTES[name], (MOVED[0] - before) // num_blocks)
