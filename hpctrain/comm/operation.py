"""Reduction operations: how two numbers are combined."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from functools import cache
from typing import Any, Protocol

import numpy as np

from hpctrain.errors import CommunicationError


class Combination(Protocol):
    """How algorithms combine the numbers of two ranks."""

    def combine(self, into: np.ndarray, other: np.ndarray) -> None:
        """`into = into (op) other`, element by element, in place; both are of one shape and dtype."""

    def finish(self, buffer: np.ndarray, size: int) -> None:
        """Final operation on `buffer`, of any shape, after the numbers of `size` ranks are combined there."""


class Op(Enum):
    """A reduction operation, like MPI_Op: how `Group.all_reduce` and `Group.reduce_scatter` combine numbers.

    These methods also take the name in lower case, such as "max". Arrays may hold floats, complex numbers, integers or
    booleans. As in NumPy, a sum of booleans is a logical or, and a product is a logical and.

    Attributes:
        SUM: the sum over all ranks, like MPI_SUM.
        MEAN: the sum divided by the number of ranks. It needs floats or complex numbers.
        MIN, MAX: the smallest and the largest value, like MPI_MIN and MPI_MAX. The result is NaN if one value is NaN.
            They are not defined for complex numbers.
        PRODUCT: the product over all ranks, like MPI_PROD.

    Example:
        largest = np.array([world.rank])
        world.all_reduce(largest, hpctrain.Op.MAX)
        assert largest[0] == world.size - 1
    """

    SUM = "sum", np.add
    MEAN = "mean", np.add
    MIN = "min", np.minimum
    MAX = "max", np.maximum
    PRODUCT = "product", np.multiply

    ufunc: np.ufunc  # combines the numbers of two ranks
    index: int  # place among the operations
    is_mean: bool  # a lookup of the name MEAN would take a tenth of the time of a short all-reduce

    def __new__(cls, name: str, ufunc: np.ufunc) -> Op:
        """A member, whose value is its name."""
        op = object.__new__(cls)
        op._value_ = name
        op.ufunc = ufunc
        op.index = len(cls.__members__)
        op.is_mean = name == "mean"
        return op

    __hash__ = object.__hash__  # members are single objects; Enum hashes their names, which takes ten times as long

    @classmethod
    def named(cls, name: str | Op) -> Op:
        """The operation with this name; raises CommunicationError with the allowed names."""
        if name.__class__ is cls:
            return name
        op = _NAMED.get(name) if isinstance(name, str) else None
        if op is None:
            raise CommunicationError(_unknown(name))
        return op

    @property
    def pairwise(self) -> Op:
        """The operation that combines the numbers of two ranks: for MEAN a sum, which `finish` divides."""
        return Op.SUM if self.is_mean else self

    def combine(self, into: np.ndarray, other: np.ndarray) -> None:
        """`into = into (op) other`, element by element, in place; both are of one shape and dtype."""
        self.ufunc(into, other, out=into)

    def check(self, dtype: np.dtype[Any]) -> None:
        """Raise CommunicationError, before anything is sent, if `dtype` does not support this operation."""
        if refusal := _refusal(self, dtype):
            raise CommunicationError(refusal)

    def may_meet_nan(self, dtype: np.dtype[Any]) -> bool:
        """Whether it is a minimum or maximum of floats: NumPy's return NaN if there is one, those of MPI and NCCL may
        not.
        """
        return dtype.kind == "f" and (self is Op.MIN or self is Op.MAX)

    def finish(self, buffer: np.ndarray, size: int) -> None:
        """For MEAN, divide `buffer`, of any shape, by the number of ranks."""
        if self.is_mean and size > 1:
            buffer /= size


_NAMED: Mapping[str | Op, Op] = {name: op for op in Op for name in (op, op.value)}


def _unknown(name: Any) -> str:
    """The message for a wrong operation. Two of them are habits from mpi4py."""
    names = ", ".join(op.value for op in Op)
    if type(name).__module__.startswith("mpi4py"):
        return f'op is an object of mpi4py, but must be a name, such as "max" for MPI.MAX: use one of {names}'
    if hasattr(name, "shape"):
        return (
            "the second argument is an array, but must be the operation. Unlike mpi4py's Allreduce(send, receive), "
            "write all_reduce(array) to sum in place, or all_reduce(send, out=receive)"
        )
    return f'unknown operation "{name}": use one of {names}'


@cache
def _refusal(op: Op, dtype: np.dtype[Any]) -> str:
    """Why `dtype` does not support this operation; empty if it does."""
    if dtype.kind not in "fcuib":
        return f"{dtype} cannot be reduced: use floats, complex numbers, integers or booleans"
    if not dtype.isnative:
        swapped = "numbers of type {} are in the byte order of other machines: reduce array.astype({!r})"
        return swapped.format(dtype.str, dtype.name)
    if op.is_mean and dtype.kind not in "fc":
        return f'op="mean" needs real or complex numbers, but the array is {dtype}'
    if op in (Op.MIN, Op.MAX) and dtype.kind == "c":
        return f'op="{op.value}" is not defined for complex numbers ({dtype})'
    return ""
