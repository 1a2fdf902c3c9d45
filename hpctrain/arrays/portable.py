"""Functions that NumPy, CuPy and torch spell differently, for algorithms that are written once for all three.

Dtypes are given by name, or as those of any library. Results are on the device of the argument, and the host never
waits for it. Functions that all three spell alike are in `namespace_of(array)`.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpctrain.arrays.host_transfers import array_like
from hpctrain.arrays.library import dtype_name, namespace_of, package_of


def empty(like: Any, shape: int | tuple[int, ...], dtype: Any = None) -> Any:
    """An uninitialised array with the library and device of `like`, and by default with its dtype."""
    dtype = like.dtype if dtype is None else _dtype(like, dtype)
    return like.new_empty(shape, dtype=dtype) if package_of(like) == "torch" else namespace_of(like).empty(shape, dtype)


def zeros(like: Any, shape: int | tuple[int, ...], dtype: Any = None) -> Any:
    """The same as `empty`, filled with 0."""
    dtype = like.dtype if dtype is None else _dtype(like, dtype)
    return like.new_zeros(shape, dtype=dtype) if package_of(like) == "torch" else namespace_of(like).zeros(shape, dtype)


def on_device_of(like: Any, values: np.ndarray) -> Any:
    """`values`, with their shape and dtype, in the library and on the device of `like`; on the host not a copy."""
    if isinstance(like, np.ndarray):
        return values
    return array_like(empty(like, 0, values.dtype), values.reshape(-1)).reshape(values.shape)


def copy_of(array: Any) -> Any:
    """A copy in memory of its own."""
    return array.clone() if package_of(array) == "torch" else array.copy()


def astype(array: Any, dtype: Any) -> Any:
    """The numbers in another dtype; the array itself if it has that one."""
    dtype = _dtype(array, dtype)
    return array.to(dtype) if package_of(array) == "torch" else array.astype(dtype, copy=False)


def reinterpret(array: Any, dtype: Any) -> Any:
    """The same bytes as numbers of another dtype, for reading: a GPU needs a copy if they are not aligned."""
    dtype = _dtype(array, dtype)
    if isinstance(array, np.ndarray) or array.itemsize == dtype.itemsize:
        return array.view(dtype)
    if not len(array):
        return empty(array, 0, dtype)
    offset = array.storage_offset() * array.itemsize if package_of(array) == "torch" else array.data.ptr
    return (copy_of(array) if offset % dtype.itemsize else array).view(dtype)


def as_bytes(*arrays: Any) -> Any:
    """The bytes of contiguous 1-D arrays, one after the other, in a new array of uint8."""
    return namespace_of(arrays[0]).concatenate([reinterpret(array, "uint8") for array in arrays])


def _dtype(array: Any, dtype: Any) -> Any:
    name = dtype_name(dtype)
    return getattr(namespace_of(array), name) if package_of(array) == "torch" else np.dtype(name)
