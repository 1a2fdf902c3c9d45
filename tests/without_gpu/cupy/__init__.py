"""CuPy for a machine without a GPU, where PYTHONPATH names this folder: as strict as CuPy, and in some things stricter.

It checks what `cupy_on_host` cannot: the order of streams, and NCCL. It has what hpctrain asks of CuPy
and no more, with CuPy's parameters: `test_arrays_cupy_wheel.py` compares the two.
What is missing here is an AttributeError; see whether CuPy has it before you add it.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np

from cupy import cuda
from cupy._array import launch, ndarray, update, use
from hpctrain.arrays import fused

fused.USES_KERNELS = False  # it compiles nothing, so their formulas run

inf, int64, float32, generic = np.inf, np.int64, np.float32, np.generic


def _ufunc(function: np.ufunc) -> Any:
    def call(*args: Any, out: Any = None, dtype: Any = None, casting: str = "same_kind") -> Any:
        if len(args) != function.nin:
            raise TypeError(f"Wrong number of arguments for {function.__name__!r}")
        if isinstance(out, np.ndarray):
            raise TypeError(f"Unsupported type {type(out)}")
        return launch(lambda *values: function(*values, dtype=dtype, casting=casting), *args, out=out)

    call.__name__ = function.__name__
    return call


add, subtract, multiply, divide = map(_ufunc, (np.add, np.subtract, np.multiply, np.divide))
maximum, minimum, square, sqrt = map(_ufunc, (np.maximum, np.minimum, np.square, np.sqrt))
exp, log, log1p, tanh = map(_ufunc, (np.exp, np.log, np.log1p, np.tanh))
isfinite, isnan, matmul = map(_ufunc, (np.isfinite, np.isnan, np.matmul))
add.at = lambda a, indices, b=None: update(np.add.at, a, indices, b)


def _new(values: np.ndarray) -> ndarray:
    """Filled by a kernel."""
    made = ndarray(values)
    cuda.get_current_stream()._queue.add([use(made, writes=True)])
    return made


def empty(shape: Any, dtype: Any = float, order: str = "C") -> ndarray:
    """Holds rubbish: no numbers where there can be such."""
    values = np.empty(shape, dtype, order)
    values[...] = np.nan if values.dtype.kind in "fc" else 1
    return _new(values)


def zeros(shape: Any, dtype: Any = float, order: str = "C") -> ndarray:
    return _new(np.zeros(shape, dtype, order))


def ones(shape: Any, dtype: Any = float, order: str = "C") -> ndarray:
    return _new(np.ones(shape, dtype, order))


def full(shape: Any, fill_value: Any, dtype: Any = None, order: str = "C") -> ndarray:
    return _new(np.full(shape, fill_value, dtype, order))


def arange(start: Any, stop: Any = None, step: Any = 1, dtype: Any = None) -> ndarray:
    return _new(np.arange(*((0, start) if stop is None else (start, stop)), step, dtype))


def empty_like(
    prototype: ndarray, dtype: Any = None, order: str = "K", subok: Any = None, shape: Any = None
) -> ndarray:
    return _new(np.empty_like(prototype._values, dtype, order, shape=shape))


def zeros_like(a: ndarray, dtype: Any = None, order: str = "K", subok: Any = None, shape: Any = None) -> ndarray:
    return _new(np.zeros_like(a._values, dtype, order, shape=shape))


def broadcast_to(array: ndarray, shape: Any) -> ndarray:
    return _new(np.broadcast_to(array._values, shape))


def asarray(a: Any, dtype: Any = None, order: Any = None) -> ndarray:
    """CuPy keeps a copy of what is on its way to the GPU: the host may go on at once."""
    if isinstance(a, ndarray):
        if a.device.id != cuda.runtime.getDevice():
            a = ndarray(a.get())
        return a if dtype is None else a.astype(dtype, copy=False)
    cuda.TOTALS["to GPU"] += 1
    return _new(np.array(a, dtype, order=order or "K"))


def asnumpy(a: Any, stream: Any = None, order: str = "C", out: Any = None, *, blocking: bool = True) -> np.ndarray:
    return a.get(stream, order, out, blocking) if isinstance(a, ndarray) else np.asarray(a)


def ascontiguousarray(a: ndarray, dtype: Any = None) -> ndarray:
    a = a if dtype is None else a.astype(dtype, copy=False)
    return a if a.flags.c_contiguous else a.copy()


def copyto(dst: ndarray, src: Any, casting: str = "same_kind", where: Any = None) -> None:
    if isinstance(src, np.ndarray) and src.size != 1:
        raise ValueError("non-scalar numpy.ndarray cannot be used for copyto")
    update(
        lambda into, value, chosen: np.copyto(into, value, casting, chosen), dst, src, True if where is None else where
    )


def where(condition: ndarray, x: Any = None, y: Any = None) -> ndarray:
    return launch(np.where, condition, x, y)


def result_type(*arrays_and_dtypes: Any) -> np.dtype:
    return np.result_type(*(getattr(value, "dtype", value) for value in arrays_and_dtypes))


def amax(a: ndarray, axis: Any = None) -> ndarray:
    return a.max(axis)


def round(a: ndarray, decimals: int = 0, out: Any = None) -> ndarray:
    return a.round(decimals, out)


def clip(a: ndarray, a_min: Any, a_max: Any, out: Any = None) -> ndarray:
    return launch(np.clip, a, a_min, a_max, out=out)


def sort(a: ndarray) -> ndarray:
    return launch(np.sort, a)


def argsort(a: ndarray) -> ndarray:
    return launch(np.argsort, a)


def packbits(a: ndarray) -> ndarray:
    return launch(np.packbits, a)


def unpackbits(a: ndarray) -> ndarray:
    return launch(np.unpackbits, a)


def stack(tup: Any, axis: int = 0, out: Any = None, *, dtype: Any = None, casting: str = "same_kind") -> ndarray:
    return launch(lambda *values: np.stack(values, axis, dtype=dtype, casting=casting), *tup, out=out)


def concatenate(tup: Any, axis: int = 0, out: Any = None, *, dtype: Any = None, casting: str = "same_kind") -> ndarray:
    return launch(lambda *values: np.concatenate(values, axis, dtype=dtype, casting=casting), *tup, out=out)


class _MemoryPool:
    def total_bytes(self) -> int:
        return sum(memory.values.nbytes for memory in cuda.MEMORIES)

    def free_all_blocks(self, stream: Any = None) -> None:
        """It keeps none."""


def get_default_memory_pool() -> _MemoryPool:
    return _MemoryPool()


def _as_strided(x: ndarray, shape: Any = None, strides: Any = None) -> ndarray:
    return ndarray(np.lib.stride_tricks.as_strided(x._values, shape, strides), x._memory)


def _norm(x: ndarray, ord: Any = None, axis: Any = None, keepdims: bool = False) -> ndarray:
    return launch(lambda values: np.linalg.norm(values, ord, axis, keepdims), x)


def _qr(a: ndarray) -> tuple[ndarray, ndarray]:
    return launch(lambda values: np.linalg.qr(values).Q, a), launch(lambda values: np.linalg.qr(values).R, a)


class _RandomState:
    """It draws nothing."""

    def __init__(self, seed: Any = None) -> None:
        pass


random = SimpleNamespace(
    RandomState=_RandomState, get_random_state=lambda: _RandomState(), set_random_state=lambda rs: None
)
lib = SimpleNamespace(stride_tricks=SimpleNamespace(as_strided=_as_strided))
linalg = SimpleNamespace(norm=_norm, qr=_qr)
