"""The payload of messages between pipeline stages: arrays with their dtype, shape and order in memory."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np

from hpctrain.arrays.library import dtype_name
from hpctrain.arrays.memory_order import axes_in_memory, transposed

KIND = np.dtype([("dtype", "S16"), ("num_axes", np.int64), ("lengths", np.int64, 8), ("order", np.int64, 8)])

Empty = Callable[[tuple[int, ...], str], Any]
"""Allocates an array, given its shape and the name of its dtype, in the library and on the device of the model."""


class Arrival(Protocol):
    """An array that is being received."""

    def wait(self) -> Any:
        """Wait for the array; None for a `NoGradient`."""


@dataclass(frozen=True)
class Kind:
    """Common properties of all arrays of a chunk and direction.

    Attributes:
        dtype: its name.
        lengths: of all axes except the first.
        order: of all axes in memory, the slowest first.
    """

    dtype: str
    lengths: tuple[int, ...]
    order: tuple[int, ...]

    @classmethod
    def of(cls, array: Any) -> Kind:
        """The kind of a first array."""
        return cls(dtype_name(array.dtype), tuple(array.shape[1:]), axes_in_memory(array))

    @classmethod
    def decode(cls, header: np.ndarray) -> Kind:
        """The inverse of `encode`."""
        dtype, num_axes, lengths, order = header[0]
        return cls(dtype.decode(), tuple(lengths[: num_axes - 1].tolist()), tuple(order[:num_axes].tolist()))

    def encode(self) -> np.ndarray:
        """The bytes of a message."""
        header = np.zeros(1, KIND)
        header["dtype"], header["num_axes"] = self.dtype.encode(), len(self.order)
        header["lengths"][0, : len(self.lengths)], header["order"][0, : len(self.order)] = self.lengths, self.order
        return header

    def allocate(self, num_samples: int, empty: Empty) -> tuple[Any, Any]:
        """Contiguous memory for a message, and the array that it then holds."""
        shape = num_samples, *self.lengths
        memory = empty(tuple(shape[axis] for axis in self.order), self.dtype)
        return memory, transposed(memory, np.argsort(self.order).tolist())

    def __str__(self) -> str:
        return f"{self.dtype} ({', '.join(['n', *map(str, self.lengths)])})"


@dataclass(frozen=True)
class NoGradient:
    """A gradient that is None, of an array `like` this. With zeros instead, optimizers would still change weights."""

    like: Any
