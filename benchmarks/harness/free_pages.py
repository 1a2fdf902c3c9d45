"""Gives every contender the same start: the free memory that it will claim is as fast as on a real machine.

A virtual machine may return pages to its host a few seconds after they were freed. Their next use then costs many times
a usual page fault, so the time of a new process would depend on how much the last process has freed, and when.
"""

from __future__ import annotations

import mmap
from contextlib import suppress


def touch_free_pages(num_bytes: int) -> None:
    """Use so much memory and return it to the kernel, just before the clock starts. The heap does not change."""
    with mmap.mmap(-1, max(num_bytes, mmap.PAGESIZE), flags=mmap.MAP_PRIVATE) as memory:
        with suppress(OSError):  # a kernel without huge pages only takes longer
            memory.madvise(mmap.MADV_HUGEPAGE)
        for offset in range(0, len(memory), mmap.PAGESIZE):
            memory[offset] = 1
