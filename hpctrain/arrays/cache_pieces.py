"""Computes a NumPy formula piece by piece, so that its temporary arrays are small and stay in a core's cache.

NumPy passes over whole arrays for each operator of a formula. Other libraries get the whole array as one piece.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import wraps
from itertools import product
from typing import Any, TypeVar, cast

import numpy as np

from hpctrain.arrays.memory_order import axes_in_memory

Formula = TypeVar("Formula", bound=Callable[..., Any])

PIECE_BYTES = 2**19


def pieces(array: Any, axes: Container[int] | None = None) -> list[Any]:
    """Indices that divide the array along some of these `axes`, or along any. A piece keeps all axes."""
    if type(array) is not np.ndarray or array.nbytes <= 2 * PIECE_BYTES:
        return [...]
    slices, num_bytes = [[slice(None)] for _ in array.shape], array.nbytes
    for axis in axes_in_memory(array):
        length = array.shape[axis]
        if length == 1:
            continue
        if num_bytes <= PIECE_BYTES or (
            axes is not None and axis not in axes
        ):  # inner axes would give scattered pieces
            break
        num_bytes //= length
        step = max(PIECE_BYTES // num_bytes, 1)
        slices[axis] = [slice(start, start + step) for start in range(0, length, step)]
    return [*product(*slices)]


def in_pieces(axes: Container[int] | None = None) -> Callable[[Formula], Formula]:
    """Call a formula for the `pieces` of its first argument, and join the results: an array, or a tuple of arrays.

    All arrays among the positional arguments and the results have the same lengths along `axes`; None means all axes.
    """

    def decorate(formula: Formula) -> Formula:
        @wraps(formula)
        def call(first: Any, *others: Any, **options: Any) -> Any:
            indices = pieces(first, axes)
            if len(indices) == 1:
                return formula(first, *others, **options)
            joined: list[np.ndarray] = []
            for index in indices:
                arguments = (value[index] if isinstance(value, np.ndarray) else value for value in others)
                returned = formula(first[index], *arguments, **options)
                results = returned if isinstance(returned, tuple) else (returned,)
                joined = joined or [_whole(result, first, index) for result in results]
                for whole, result in zip(joined, results, strict=True):
                    whole[index] = result
            return tuple(joined) if isinstance(returned, tuple) else joined[0]

        return cast(Formula, call)

    return decorate


def _whole(result: np.ndarray, first: np.ndarray, index: tuple[slice, ...]) -> np.ndarray:
    """An empty array for the results of all pieces, in the memory order of `first`."""
    shape = [result.shape[axis] if part == slice(None) else first.shape[axis] for axis, part in enumerate(index)]
    return np.empty_like(first, result.dtype, shape=shape)
