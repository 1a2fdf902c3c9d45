"""Copy-on-write views of shared memory: a rank reads the shared data, and its writes stay private.

    shared    | page 0 | page 1 | page 2 |        written by its owners
    a view    |   =    | a copy |   =    |        after a write to page 1, until `discard`

The kernel copies a page at the first write to it (a private mapping of the same file), and knows for each page whether
it was copied. So a view costs neither memory nor time until it is written to.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterable, Sequence
from functools import cache

import numpy as np

from hpctrain.base.system_calls import FileMapping

_PAGEMAP = "/proc/self/pagemap"  # eight bytes for each page of this process; see proc(5)
_OWN_COPY = (0b100, 0b010)  # highest bits of an entry: in memory or swapped out, and not a page of a file
_HIGHEST_BYTE = 7 if np.little_endian else 0
_NOT_OWN_COPY = bytes(byte for byte in range(256) if byte >> 5 not in _OWN_COPY)


class CopyOnWrite:
    """A copy-on-write view of a whole file in memory.

    Attributes:
        array: uint8, 1-D, a whole number of pages.
    """

    def __init__(self, descriptor: int, num_bytes: int) -> None:
        """`num_bytes`, more than 0, is a multiple of `mmap.PAGESIZE`."""
        self._memory = FileMapping(descriptor, num_bytes, mmap.MAP_PRIVATE)
        self.array = np.asarray(self._memory)
        self._entries = np.empty(num_bytes // mmap.PAGESIZE, np.uint64)
        self._offset = self.array.ctypes.data // mmap.PAGESIZE * self._entries.itemsize

    def written(self, pagemap: int) -> np.ndarray:
        """For each page, whether this rank has written to it; `pagemap` is the result of `open_pagemap`."""
        os.preadv(pagemap, [self._entries.data], self._offset)
        kinds = self._entries >> np.uint64(61)
        found: np.ndarray = (kinds == _OWN_COPY[0]) | (kinds == _OWN_COPY[1])
        return found

    def write_back(self, shared: np.ndarray, pagemap: int) -> None:
        """Move the `written` pages to the shared bytes of the file."""
        pages = self.written(pagemap)
        for start, stop in runs(pages):
            part = slice(start * mmap.PAGESIZE, stop * mmap.PAGESIZE)
            shared[part] = self.array[part]
        self.discard(pages)

    def copy(self, pages: np.ndarray) -> None:
        """Keep the current contents of pages, whatever is written to the shared ones.

        `pages`: 1-D bool, one for each page.
        """
        first_bytes = self.array[:: mmap.PAGESIZE]
        first_bytes[pages] = first_bytes[pages]

    def discard(self, pages: np.ndarray) -> None:
        """Discard this rank's copies of `pages`, 1-D bool, and show the shared pages again."""
        for start, stop in runs(pages):
            self._memory.madvise(mmap.MADV_DONTNEED, start * mmap.PAGESIZE, (stop - start) * mmap.PAGESIZE)


def written_views(views: Iterable[CopyOnWrite], pagemap: int) -> list[CopyOnWrite]:
    """The views of which any page is `written`. For small files this takes a fraction of NumPy's time."""
    return [
        view
        for view in views
        if os.pread(pagemap, view._entries.nbytes, view._offset)[_HIGHEST_BYTE::8].translate(None, _NOT_OWN_COPY)
    ]


def open_pagemap() -> int:
    """A descriptor of this process's page map. Raises OSError if the kernel does not provide it."""
    return os.open(_PAGEMAP, os.O_RDONLY)


@cache
def reports_written_pages() -> bool:
    """Whether this kernel reports which pages were written to; some sandboxes do not."""
    try:
        os.close(open_pagemap())
    except OSError:
        return False
    return True


def runs(pages: np.ndarray) -> Sequence[tuple[int, int]]:
    """Start and stop of each run of True elements in a 1-D array of bools."""
    edges = np.flatnonzero(np.diff(pages, prepend=False, append=False))
    return [(int(start), int(stop)) for start, stop in edges.reshape(-1, 2)]
