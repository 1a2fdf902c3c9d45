"""`hpctrain.nn` and `hpctrain.optim` on array-api-strict, which has the array API standard and not a function more.

Layers call methods, which arrays of NumPy and CuPy have, and the standard has functions: `Array` spells one as the
other, and this module is the `xp` of the layers. What they need and the standard lacks, but NumPy and CuPy have, stands
below the lines that say so.
"""

from __future__ import annotations

import operator
from types import SimpleNamespace
from typing import Any

import array_api_strict as standard
import numpy as np

inf = standard.inf
Its = type(standard.zeros(()))


class Array:
    """An array of the standard with methods. Operands are others, or numbers of Python: those of NumPy are refused."""

    def __init__(self, its: Any) -> None:
        self.its = its

    shape = property(lambda self: self.its.shape)
    ndim = property(lambda self: self.its.ndim)
    size = property(lambda self: self.its.size)
    dtype = property(lambda self: np.asarray(self.its).dtype)
    T = property(lambda self: Array(self.its.T))

    def __len__(self) -> int:
        return int(self.shape[0])

    def __float__(self) -> float:
        return float(self.its)

    def __int__(self) -> int:
        return int(self.its)

    def __getitem__(self, key: Any) -> Array:
        if isinstance(key, Array):  # rows by their numbers, which the standard takes from one axis alone
            rows = standard.take(self.its, standard.reshape(key.its, (-1,)), axis=0)
            return Array(standard.reshape(rows, (*key.shape, *self.shape[1:])))
        return Array(self.its[_key(key, self.shape)])

    def __setitem__(self, key: Any, value: Any) -> None:
        if isinstance(key, tuple) and isinstance(key[0], Array):
            _write_elements(self, key, value)
        else:
            self.its[_key(key, self.shape)] = _plain(value)

    def reshape(self, *shape: Any) -> Array:
        return Array(standard.reshape(self.its, shape[0] if isinstance(shape[0], tuple) else shape))

    def transpose(self, *axes: int) -> Array:
        return Array(standard.permute_dims(self.its, axes))

    def swapaxes(self, one: int, other: int) -> Array:
        axes = list(range(self.ndim))
        axes[one], axes[other] = axes[other], axes[one]
        return self.transpose(*axes)

    def astype(self, dtype: Any) -> Array:
        return Array(standard.astype(self.its, _dtype(dtype)))

    def sum(self, axis: Any = None, dtype: Any = None, keepdims: bool = False) -> Array:
        its = self.astype("int64").its if self.dtype == bool else self.its  # the standard sums no booleans
        return Array(standard.sum(its, axis=axis, dtype=_dtype(dtype), keepdims=keepdims))

    def mean(self, axis: Any = None, keepdims: bool = False) -> Array:
        return Array(standard.mean(self.its, axis=axis, keepdims=keepdims))

    def max(self, axis: Any = None, keepdims: bool = False) -> Array:
        return Array(standard.max(self.its, axis=axis, keepdims=keepdims))

    def clip(self, low: float, high: float) -> Array:
        return Array(standard.clip(self.its, low, high))

    def argmax(self, axis: int) -> Array:
        return Array(standard.argmax(self.its, axis=axis))

    # ---- Beyond the standard ----

    @property
    def strides(self) -> tuple[int, ...]:
        return np.asarray(self.its).strides

    @property
    def flags(self) -> Any:
        return np.asarray(self.its).flags

    def __iter__(self) -> Any:
        return (self[index] for index in range(len(self)))

    def copy(self, order: str) -> Array:
        """In the order of memory that the array has."""
        return Array(standard.asarray(np.asarray(self.its).copy(order)))

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, out: tuple[Array]) -> Any:
        """Optimizers call NumPy's functions, which hand arrays on, and always say where the result goes."""
        return globals()[ufunc.__name__](*inputs, out=out[0])

    def __array_function__(self, func: Any, types: Any, args: Any, kwargs: Any) -> Any:
        return globals()[func.__name__](*args, **kwargs)


for _name in ("add", "sub", "mul", "truediv", "matmul", "pow", "and", "or", "xor", "rshift", "lt", "gt", "ge", "eq"):
    _function = getattr(operator, f"{_name}_" if _name in ("and", "or") else _name)
    setattr(Array, f"__{_name}__", lambda self, other, function=_function: Array(function(*_numbers(self, other))))
    setattr(Array, f"__r{_name}__", lambda self, other, function=_function: Array(function(*_numbers(other, self))))
    if _name in ("add", "sub", "mul", "truediv"):
        setattr(Array, f"__i{_name}__", lambda self, other, function=_function: _write(self, function, self, other))


def zeros(shape: Any, dtype: Any) -> Array:
    return Array(standard.zeros(shape, dtype=_dtype(dtype)))


def ones(shape: Any, dtype: Any) -> Array:
    return Array(standard.ones(shape, dtype=_dtype(dtype)))


def empty(shape: Any, dtype: Any) -> Array:
    return Array(standard.empty(shape, dtype=_dtype(dtype)))


def result_type(*dtypes: Any) -> Any:
    return np.result_type(*dtypes)  # `Array.dtype` is NumPy's


def arange(stop: int, dtype: Any = None) -> Array:
    return Array(standard.arange(stop, dtype=_dtype(dtype)))


def asarray(values: Any) -> Array:
    return values if isinstance(values, Array) else Array(standard.asarray(values))


def zeros_like(array: Array) -> Array:
    return Array(standard.zeros_like(array.its))


def empty_like(array: Array, shape: tuple[int, ...] | None = None) -> Array:
    return Array(standard.empty(array.shape if shape is None else shape, dtype=array.its.dtype))


def where(condition: Array, x: Any, y: Any) -> Array:
    return Array(standard.where(condition.its, _plain(x), _plain(y)))


def concatenate(arrays: Any, axis: int) -> Array:
    return Array(standard.concat([array.its for array in arrays], axis=axis))


def stack(arrays: Any) -> Array:
    return Array(standard.stack([array.its for array in arrays]))


# ---- Beyond the standard ----


def _function_with_out(name: str) -> Any:
    """Functions may write into an array that is there, also on NumPy's call."""
    function = getattr(standard, name)

    def call(*operands: Any, out: Array | None = None) -> Array:
        return Array(function(*_numbers(*operands))) if out is None else _write(out, function, *operands)

    return call


exp, log, sqrt, square, tanh = map(_function_with_out, ("exp", "log", "sqrt", "square", "tanh"))
maximum, multiply, subtract, divide = map(_function_with_out, ("maximum", "multiply", "subtract", "divide"))


add = _function_with_out("add")
add.at = lambda *arrays: np.add.at(*(np.asarray(array.its) for array in arrays))


def copyto(array: Array, value: float, where: Array) -> None:
    array.its[...] = standard.where(where.its, value, array.its)


def _as_strided(array: Array, shape: tuple[int, ...], strides: tuple[int, ...]) -> Array:
    view = np.lib.stride_tricks.as_strided(np.asarray(array.its), shape, strides)
    return Array(standard.asarray(view, copy=False))


lib = SimpleNamespace(stride_tricks=SimpleNamespace(as_strided=_as_strided))


def _numbers(*operands: Any) -> list[Any]:
    """Booleans and integers among floats count as floats, where the standard asks for `astype`."""
    plain = [_plain(operand) for operand in operands]
    arrays = [its for its in plain if isinstance(its, Its)]
    floats = [its.dtype for its in arrays if standard.isdtype(its.dtype, "real floating")]
    floats += [standard.float64 for its in plain if isinstance(its, float)]
    return [
        standard.astype(its, floats[0])
        if floats and isinstance(its, Its) and not standard.isdtype(its.dtype, "real floating")
        else its
        for its in plain
    ]


def _write(into: Array, function: Any, *operands: Any) -> Array:
    into.its[...] = function(*_numbers(*operands))
    return into


def _write_elements(array: Array, key: tuple[Array, ...], value: Array) -> None:
    """The standard reads elements by their numbers, and does not write them."""
    np.asarray(array.its)[tuple(np.asarray(part.its) for part in key)] = np.asarray(value.its)


def _key(key: Any, shape: tuple[int, ...]) -> Any:
    """The standard wants every axis named, and no slice to reach beyond its end."""
    key = tuple(_plain(part) for part in (key if isinstance(key, tuple) else (key,)))
    if any(part is Ellipsis for part in key):
        return key
    lengths = iter(shape)
    parts = [part if part is None else _inside(part, next(lengths)) for part in key]
    return (*parts, *(slice(None) for _ in lengths))


def _inside(part: Any, length: int) -> Any:
    reaches_beyond = isinstance(part, slice) and part.stop is not None and part.stop > length
    return slice(part.start, length, part.step) if reaches_beyond else part


def _plain(value: Any) -> Any:
    return value.its if isinstance(value, Array) else value


def _dtype(dtype: Any) -> Any:
    return None if dtype is None else getattr(standard, np.dtype(dtype).name)
