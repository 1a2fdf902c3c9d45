"""Indexing by a mask, whose kernels need several threads. As on a GPU, the host waits for the number of elements."""

import cupy


def install():
    get_item = cupy.ndarray.__getitem__

    def by_mask(array, key):
        if isinstance(key, cupy.ndarray) and key.dtype == bool:
            key = tuple(map(cupy.asarray, key.get().nonzero()))
        return get_item(array, key)

    cupy.ndarray.__getitem__ = by_mask
