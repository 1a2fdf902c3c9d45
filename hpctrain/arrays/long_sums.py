"""Sums of many terms along some axes, which use many blocks of a GPU.

CuPy gives each sum to one block of threads, and up to 32 neighbouring sums to the same one, so a few long sums leave
most of a GPU idle. Here each thread first adds a few terms, until CuPy's own sum is short. Without atomic additions,
every run has the same bits. The sum of a whole array needs none of this: CuPy gives it to CUB.
"""

from __future__ import annotations

from itertools import takewhile
from math import ceil, prod
from typing import Any

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.arrays.library import namespace_of
from hpctrain.arrays.memory_order import axes_in_memory

_MOST_TERMS_OF_BLOCK = 512  # in each of its sums
_TERMS_OF_THREAD = 32

FOR_TERMS = f"""
const ptrdiff_t terms = x.shape()[1], parts = (terms - 1) / {_TERMS_OF_THREAD} + 1;
for (ptrdiff_t at[] = {{_ind.get()[0], _ind.get()[1], _ind.get()[2]}}; at[1] < terms; at[1] += parts)
"""
"""The head of a loop over the terms `x[at]` of a partial sum. Neighbouring threads read neighbouring terms."""
_PARTIAL_SUMS = Elementwise("partial_sums", "raw T x", "T y", f"T sum = 0; {FOR_TERMS} sum += x[at]; y = sum")


def sums_in_stages(first_stage: Elementwise, arrays: list[Any], axes: tuple[int, ...]) -> Any:
    """The stacked totals of a kernel with `FOR_TERMS`. It has as many outputs as `arrays`, which have one shape."""
    x = arrays[0]
    order = axes_in_memory(x)
    summed = [axis for axis in order if axis in axes]
    outer = list(takewhile(lambda axis: axis not in axes, order))
    inner = [axis for axis in order if axis not in outer + summed]
    before, terms, after = (prod(x.shape[axis] for axis in group) for group in (outer, summed, inner))
    inputs = [array.transpose(outer + summed + inner).reshape(before, terms, after) for array in arrays]
    partial_sums = namespace_of(x).empty((len(arrays), before, ceil(terms / _TERMS_OF_THREAD), after), x.dtype)
    first_stage.kernel()(*inputs, *partial_sums)
    kept = outer + inner
    totals = sum_over(partial_sums, (2,)).reshape(len(arrays), *(x.shape[axis] for axis in kept))
    return totals.transpose(0, *(1 + kept.index(axis) for axis in sorted(kept)))


def _kernels(x: Any, axes: tuple[int, ...]) -> Any:
    if prod(x.shape[axis] for axis in axes) <= _MOST_TERMS_OF_BLOCK:
        return x.sum(axis=axes)
    return sums_in_stages(_PARTIAL_SUMS, [x], axes)[0]


@fused(_kernels)
def sum_over(x: Any, axes: tuple[int, ...]) -> Any:
    """The sums of an array of any library along these axes, which count from 0."""
    return x.sum(axis=axes)
