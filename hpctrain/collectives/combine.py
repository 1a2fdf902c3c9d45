"""Combines arrays in one memory block by block, so that each block stays in a core's cache.

The work is prepared as steps: calls of NumPy functions on views. If the same arrays are combined again, only the steps
have to be run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np

from hpctrain.arrays.numpy_arrays import summable
from hpctrain.comm.operation import Op

Step = Callable[[], object]

BLOCK_BYTES = 256 * 1024  # a block of the result and one of a source: both stay in the second-level cache


def combine(parts: Sequence[np.ndarray], out: np.ndarray, op: Op, size: float) -> None:
    """`out = parts[0] (op) parts[1] (op) ...`, in that order, finished for `size` ranks; reads each once, writes once.

    `parts` and `out` are contiguous 1-D arrays of one length and dtype; `out` may be one of `parts`. float16 is
    combined in float32.
    """
    run_steps(combine_steps(parts, [out], op, size))


def combine_steps(parts: Sequence[np.ndarray], outs: Sequence[np.ndarray], op: Op, size: float) -> Iterator[Step]:
    """What `combine` does, into each of `outs`, as steps. Arrays are contiguous, 1-D, and of one length and dtype."""
    first, *others = outs
    dtype = summable(parts[0].dtype)
    if dtype == first.dtype and not any(np.may_share_memory(first, part) for part in parts[2:]):
        return accumulate_steps(parts, first, others, op, size)
    # The first array has too few bits for the sum, or one of its parts would be overwritten before it is read.
    spare = np.empty(min(first.size, BLOCK_BYTES // dtype.itemsize), dtype)
    return accumulate_steps(parts, spare, outs, op, size)


def accumulate_steps(
    parts: Sequence[np.ndarray], total: np.ndarray, outs: Sequence[np.ndarray], op: Op, size: float
) -> Iterator[Step]:
    """An `accumulator` for each block of 1-D arrays of any length. `total` may be one block, used for each."""
    length, one_block = parts[0].size, total.size < parts[0].size
    step = BLOCK_BYTES // total.itemsize
    for start in range(0, length, step):
        cut = slice(start, start + step)
        block = total[: min(step, length - start)] if one_block else total[cut]
        accumulate = accumulator([part[cut] for part in parts], total.dtype, [out[cut] for out in outs], op, size)
        yield partial(accumulate, block)


def accumulator(
    parts: Sequence[np.ndarray], dtype: np.dtype[Any], outs: Sequence[np.ndarray], op: Op, size: float
) -> Callable[[np.ndarray], None]:
    """A function that combines `parts` in order into a total, finishes it for `size` ranks, and copies it to `outs`.

    All are contiguous 1-D arrays of one length, a block at most; the total has `dtype`, which may be wider than that of
    the others. Everything else is decided here, because for short arrays it takes longer than the arithmetic.
    """
    combine, first = op.ufunc, parts[0]
    second = parts[1] if len(parts) > 1 and first.dtype == dtype else None
    others = parts[1 if second is None else 2 :]
    divisor = divisor_of(op, size, dtype)

    def accumulate(total: np.ndarray) -> None:
        if second is None:
            total[...] = first  # same as np.copyto, which has more overhead
        else:
            combine(first, second, out=total)
        for part in others:
            combine(total, part, out=total)
        if divisor is not None:
            np.divide(total, divisor, total)
        for out in outs:
            out[...] = total

    return accumulate


def divisor_of(op: Op, size: float, dtype: np.dtype[Any]) -> np.ndarray | None:
    """The divisor in `op.finish`, if there is one; 0-d, because NumPy converts a number in half a microsecond."""
    return np.array(size, dtype) if op.is_mean and size > 1 else None


def run_steps(steps: Iterable[Step]) -> None:
    """Run these steps, in order."""
    for step in steps:
        step()


def pieces(flat: np.ndarray, num_bytes: int) -> list[np.ndarray]:
    """A 1-D array cut into pieces of at most `num_bytes`."""
    length = num_bytes // flat.itemsize
    return [flat[start : start + length] for start in range(0, flat.size, length)]
