"""cupy.ndarray in host memory, as strict as CuPy: it is no NumPy array, and does not become one by itself."""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

import cupy
from cupy.cuda import CURRENT, TOTALS, Device, Memory, MemoryPointer, get_current_stream


class ndarray:
    """What kernels return is an array on the current GPU, also where it is a single number."""

    __array_priority__ = 100

    def __init__(self, values: np.ndarray, memory: Memory | None = None) -> None:
        """On new memory, which takes over that of `values`; or a view of `memory`."""
        if values.dtype.kind not in "biufc" or values.dtype.itemsize > 16:
            raise ValueError(f"Unsupported dtype {values.dtype}")
        self._values = values
        self._memory = memory or Memory(values, CURRENT.device)

    dtype = property(lambda self: self._values.dtype)
    shape = property(lambda self: self._values.shape)
    strides = property(lambda self: self._values.strides)
    ndim = property(lambda self: self._values.ndim)
    size = property(lambda self: self._values.size)
    itemsize = property(lambda self: self._values.itemsize)
    nbytes = property(lambda self: self._values.nbytes)
    device = property(lambda self: Device(self._memory.device))
    data = property(lambda self: MemoryPointer(self._memory, self._values.ctypes.data))
    base = property(lambda self: None if self._values is self._memory.values else self._view(self._memory.values))
    T = property(lambda self: self.transpose())

    @property
    def flags(self) -> Flags:
        return Flags(self._values)

    @property
    def __cuda_array_interface__(self) -> dict[str, Any]:
        strides = None if self.flags.c_contiguous else self.strides
        typestr, data = self.dtype.str, (self.data.ptr, False)
        return {"shape": self.shape, "typestr": typestr, "data": data, "strides": strides, "version": 3}

    def _view(self, values: np.ndarray) -> ndarray:
        return ndarray(values, self._memory)

    # To the host: always a copy, and one that waits.

    def get(self, stream: Any = None, order: str = "C", out: Any = None, blocking: bool = True) -> np.ndarray:
        assert stream is None, "the stand-in copies on the current stream"
        assert out is None
        assert blocking
        with self.device:
            TOTALS["to host"] += 1
            stream = get_current_stream()
            stream._queue.add([use(self, writes=False)])
            stream.synchronize()
        return self._values.copy(order)

    def __array__(self, *args: Any, **kwargs: Any) -> np.ndarray:
        raise TypeError(
            "Implicit conversion to a NumPy array is not allowed. "
            "Please use `.get()` to construct a NumPy array explicitly."
        )

    def item(self) -> Any:
        return self.get().item()

    def __float__(self) -> float:
        return float(self.get())

    def __int__(self) -> int:
        return int(self.get())

    def __bool__(self) -> bool:
        return bool(self.get())

    def __repr__(self) -> str:
        return f"cupy.ndarray(shape={self.shape}, dtype={self.dtype})"  # CuPy copies the numbers to show them

    # Parts and shapes.

    def __len__(self) -> int:
        return len(self._values)

    def __iter__(self) -> Iterator[ndarray]:
        return (self[index] for index in range(len(self)))

    def __getitem__(self, key: Any) -> ndarray:
        indices = _indices(key)
        if not indices:
            return self._view(self._values[key if isinstance(key, tuple) and Ellipsis in key else _with_rest(key)])
        return launch(lambda values, *_: values[_plain(key)], self, *indices)

    def __setitem__(self, key: Any, value: Any) -> None:
        if isinstance(value, np.ndarray) and value.ndim:
            raise ValueError("non-scalar numpy.ndarray cannot be used for fill")
        plain = _plain(key)

        def write(into: np.ndarray, value: Any, *_: Any) -> None:
            into[plain] = value

        into = self if _indices(key) else self[key]  # only what is written counts as used
        if into is not self:
            plain = ...
        update(write, into, value if isinstance(value, ndarray) else np.asarray(value)[()], *_indices(key))

    def reshape(self, *shape: Any, order: str = "C") -> ndarray:
        return self._shaped(self._values.reshape(*shape, order=order))

    def ravel(self, order: str = "C") -> ndarray:
        return self._shaped(self._values.ravel(order))

    def _shaped(self, values: np.ndarray) -> ndarray:
        """A view where there can be one, and else a copy, made by a kernel."""
        if not values.size or np.may_share_memory(values, self._values):
            return self._view(values)
        return launch(lambda _: values, self)

    def transpose(self, *axes: Any) -> ndarray:
        return self._view(self._values.transpose(*axes))

    def swapaxes(self, axis1: int, axis2: int) -> ndarray:
        return self._view(self._values.swapaxes(axis1, axis2))

    def view(self, dtype: Any = None, type: Any = None) -> ndarray:
        return self._view(self._values if dtype is None else self._values.view(dtype))

    # Kernels.

    def astype(self, dtype: Any, order: str = "K", casting: Any = None, subok: Any = None, copy: Any = True) -> ndarray:
        if casting is not None or subok is not None:
            raise TypeError("casting and subok are not supported yet")
        if not copy and np.dtype(dtype) == self.dtype:
            return self
        return launch(lambda values: values.astype(dtype, order), self)

    def copy(self, order: str = "C") -> ndarray:
        return launch(lambda values: values.copy(order), self)

    def fill(self, value: Any) -> None:
        self[...] = value

    def sum(self, axis: Any = None, dtype: Any = None, out: Any = None, keepdims: bool = False) -> ndarray:
        return launch(lambda values: values.sum(axis, dtype, keepdims=keepdims), self, out=out)

    def mean(self, axis: Any = None, dtype: Any = None, out: Any = None, keepdims: bool = False) -> ndarray:
        return launch(lambda values: values.mean(axis, dtype, keepdims=keepdims), self, out=out)

    def max(self, axis: Any = None, out: Any = None, keepdims: bool = False) -> ndarray:
        return launch(lambda values: values.max(axis, keepdims=keepdims), self, out=out)

    def any(self, axis: Any = None, out: Any = None, keepdims: bool = False) -> ndarray:
        return launch(lambda values: values.any(axis, keepdims=keepdims), self, out=out)

    def all(self, axis: Any = None, out: Any = None, keepdims: bool = False) -> ndarray:
        return launch(lambda values: values.all(axis, keepdims=keepdims), self, out=out)

    def argmax(self, axis: Any = None, out: Any = None, dtype: Any = None, keepdims: bool = False) -> ndarray:
        return launch(lambda values: values.argmax(axis, keepdims=keepdims), self, out=out)

    def clip(self, min: Any = None, max: Any = None, out: Any = None) -> ndarray:
        return launch(lambda values: values.clip(min, max), self, out=out)

    def round(self, decimals: int = 0, out: Any = None) -> ndarray:
        return launch(lambda values: values.round(decimals), self, out=out)

    # What NumPy's functions do with such arrays: they hand them on to CuPy's of the same name.

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **kwargs: Any) -> Any:
        function = getattr(cupy, ufunc.__name__, None)
        if function is None or method != "__call__":
            return NotImplemented
        if "out" in kwargs:
            (kwargs["out"],) = kwargs["out"]
        return function(*inputs, **kwargs)

    def __array_function__(self, func: Any, types: Any, args: Any, kwargs: Any) -> Any:
        module = func.__module__.replace("numpy", "cupy", 1)
        function = getattr(sys.modules.get(module), func.__name__, None)
        if function is None or not all(issubclass(kind, ndarray | np.ndarray) for kind in types):
            return NotImplemented
        return function(*args, **kwargs)


class Flags:
    """Only these three."""

    def __init__(self, values: np.ndarray) -> None:
        self.c_contiguous, self.f_contiguous = values.flags.c_contiguous, values.flags.f_contiguous
        self.owndata = values.flags.owndata


def use(array: ndarray, writes: bool) -> tuple[Memory, int, int, bool]:
    return (array._memory, *np.lib.array_utils.byte_bounds(array._values), writes)


def launch(function: Callable[..., Any], *operands: Any, out: Any = None) -> Any:
    """Run a kernel on the current stream: its result is a new array, or written into `out`."""
    if out is not None:
        return update(lambda into, *values: np.copyto(into, function(*values), casting="same_kind"), out, *operands)
    plain, uses = _operands(operands)
    get_current_stream()._queue.add(uses)
    with np.errstate(all="ignore"):
        values = np.asarray(function(*plain))
    made = ndarray(values if values.base is None else values.copy("K"))
    get_current_stream()._queue.add([use(made, writes=True)])
    return made


def update(function: Callable[..., None], into: Any, *operands: Any) -> ndarray:
    """Run a kernel that writes into an array."""
    (target, *plain), uses = _operands((into, *operands))
    get_current_stream()._queue.add([use(into, writes=True), *uses[1:]])
    with np.errstate(all="ignore"):
        function(target, *plain)
    return into


def _operands(operands: tuple[Any, ...]) -> tuple[list[Any], list[tuple[Memory, int, int, bool]]]:
    """What NumPy computes with, once all of them are something that a kernel on the current GPU takes."""
    for operand in operands:
        if isinstance(operand, ndarray):
            if operand._memory.device != CURRENT.device:
                raise ValueError(
                    f"The device where the array resides ({operand._memory.device}) is different from the current "
                    f"device ({CURRENT.device}). Peer access is unavailable between these devices."
                )
            if not operand._values.flags.aligned:
                raise RuntimeError("cudaErrorMisalignedAddress: misaligned address")
        elif not isinstance(operand, bool | int | float | complex | np.generic):
            raise TypeError(f"Unsupported type {type(operand)}")
    arrays = [operand for operand in operands if isinstance(operand, ndarray)]
    plain = [operand._values if isinstance(operand, ndarray) else operand for operand in operands]
    return plain, [use(array, writes=False) for array in arrays]


def _indices(key: Any) -> list[ndarray]:
    """Arrays that choose elements; those of NumPy are copied to the GPU."""
    keys = key if isinstance(key, tuple) else (key,)
    return [cupy.asarray(its) for its in keys if isinstance(its, ndarray | np.ndarray | list)]


def _plain(key: Any) -> Any:
    if isinstance(key, tuple):
        return tuple(map(_plain, key))
    return key._values if isinstance(key, ndarray) else key


def _with_rest(key: Any) -> Any:
    """NumPy then gives a view of a single number too."""
    return (*key, ...) if isinstance(key, tuple) else (key, ...) if key is not Ellipsis else key


def _operator(function: Callable[..., Any]) -> tuple[Callable[..., Any], Callable[..., Any]]:
    return lambda self, other: launch(function, self, other), lambda self, other: launch(function, other, self)


def _in_place(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda self, other: launch(function, self, other, out=self)


for _name in ("add", "sub", "mul", "truediv", "floordiv", "pow", "matmul", "and", "or", "xor", "lshift", "rshift"):
    _function = getattr(operator, f"{_name}_" if _name in ("and", "or") else _name)
    _there, _back = _operator(_function)
    setattr(ndarray, f"__{_name}__", _there)
    setattr(ndarray, f"__r{_name}__", _back)
    setattr(ndarray, f"__i{_name}__", _in_place(_function))
ndarray.__mod__ = _operator(operator.mod)[0]
for _name in ("eq", "ne", "lt", "le", "gt", "ge"):
    setattr(ndarray, f"__{_name}__", _operator(getattr(operator, _name))[0])
ndarray.__neg__ = lambda self: launch(operator.neg, self)
ndarray.__abs__ = lambda self: launch(abs, self)
ndarray.__module__ = "cupy"
