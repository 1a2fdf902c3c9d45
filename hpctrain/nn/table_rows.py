"""Adds vectors to rows of a table, for `embedding.py`.

The order of the additions is fixed, so every run has the same bits. CuPy's `add.at` adds in a random order, so float32
and float64 have kernels of their own.
"""

from __future__ import annotations

import numpy as np

from hpctrain.arrays.fused import Elementwise, fused
from hpctrain.arrays.library import gpu_arrays_of, namespace_of
from hpctrain.nn.module import Array, ArrayModule

_PIECE = 32_768  # elements that the host adds at a time, so that their indices stay in a core's cache
_MOST_ROWS_FOR_PRODUCT = 512

# Links the vectors of each row into a list. The thread of the first vector then adds them all.
_LINKS = Elementwise(
    "row_links",
    "raw int64 rows",
    "int64 next, bool is_first",
    """
    const ptrdiff_t own = _ind.get()[0], count = rows.size();
    ptrdiff_t before = own - 1, after = own + 1;
    while (before >= 0 && rows[before] != rows[own]) before--;
    while (after < count && rows[after] != rows[own]) after++;
    next = after;
    is_first = before < 0;
    """,
)
_ADD_LINKED = Elementwise(
    "add_linked",
    "raw T vectors, raw int64 rows, raw int64 next, bool is_first",
    "raw T table",
    """
    if (is_first) {
        const ptrdiff_t own = _ind.get()[0], column = _ind.get()[1], place[] = {rows[own], column};
        T sum = 0;
        for (ptrdiff_t at[] = {own, column}; at[0] < rows.size(); at[0] = next[at[0]]) sum += vectors[at];
        table[place] += sum;
    }
    """,
)


def _kernels(table: Array, rows: Array, vectors: Array) -> None:
    xp = namespace_of(table)
    if len(table) <= _MOST_ROWS_FOR_PRODUCT:  # few rows have long lists, which would leave most of a GPU idle
        table += (xp.arange(len(table))[:, None] == rows).astype(vectors.dtype) @ vectors
        return
    following, is_first = _LINKS.kernel()(rows, xp.empty(len(rows), "int64"), xp.empty(len(rows), "bool"))
    _ADD_LINKED.kernel()(vectors, rows, following, xp.broadcast_to(is_first[:, None], vectors.shape), table)


@fused(_kernels)
def add_to_rows(table: Array, rows: Array, vectors: Array, *, xp: ArrayModule) -> None:
    """Add each of the vectors, (n, width), to its row, (n,) int64. A row may get several."""
    if gpu_arrays_of(table):  # only for dtypes that have no kernel
        xp.add.at(table, rows, vectors)
        return
    # Each row gets one addition, as it does if a layer of another stage shares the table.
    used, rows = np.unique(rows, return_inverse=True)
    sums = target = np.zeros((len(used), table.shape[1]), table.dtype)

    # NumPy's `add.at` is many times faster for single elements than for whole rows.
    if table.dtype == vectors.dtype == "float32" and table.shape[1] % 2 == 0:
        target, vectors = sums.view("complex64"), np.ascontiguousarray(vectors).view("complex64")  # half the indices
    width = target.shape[1]
    elements, columns, step = target.reshape(-1), np.arange(width), max(_PIECE // max(width, 1), 1)
    for start in range(0, len(rows), step):
        places = rows[start : start + step, None] * width + columns
        np.add.at(elements, places.reshape(-1), vectors[start : start + step].reshape(-1))
    table[used] += sums
