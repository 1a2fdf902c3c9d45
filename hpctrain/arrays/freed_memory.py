"""Controls whether the C library keeps the memory of freed arrays. Has no effect with C libraries other than glibc."""

from __future__ import annotations

import ctypes
import gc
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from weakref import WeakSet

# Names and values are those of glibc's malloc.h.
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_MMAP_MAX = -1, -3, -4
_DEFAULT_MMAP_MAX = 65536

_returning: list[bool] = []  # not empty inside of `returning_freed_memory`
_owners: WeakSet[object] = WeakSet()  # of `return_freed_memory_for`


def keep_freed_memory() -> None:
    """Make the C library keep freed memory for the next allocation, instead of returning it to the system.

    Every step frees its large arrays and allocates the same sizes again. Returning, allocating and clearing all these
    pages takes a tenth of a step and more.
    """
    with suppress(OSError, AttributeError):
        mallopt = ctypes.CDLL(None).mallopt
        if not _owners:
            mallopt(_M_MMAP_MAX, 0)
        mallopt(_M_TRIM_THRESHOLD, 2**31 - 1)


@contextmanager
def returning_freed_memory() -> Iterator[None]:
    """Context in which arrays of 1 MiB and more are returned to the system when they are freed; afterwards they are
    kept.

    It is for phases with large temporary arrays: small arrays allocated between them would otherwise prevent the
    release of their memory. Of nested contexts the outermost counts.
    """
    _map_large_arrays()
    _returning.append(True)
    try:
        yield
    finally:
        _returning.pop()
        if not _returning:
            keep_freed_memory()


def return_freed_memory_for(owner: object) -> None:
    """Like `returning_freed_memory`, for as long as this object lives."""
    _owners.add(owner)
    _map_large_arrays()


def make_room_in_heap(num_bytes: int) -> None:
    """Let `keep_freed_memory` keep this much for large arrays, despite `return_freed_memory_for`.

    Only arrays that find no gap in the heap get new pages from the system.
    """
    if not _owners:
        return
    with suppress(OSError, AttributeError):
        libc = ctypes.CDLL(None)
        libc.mallopt(_M_MMAP_MAX, 0)
        libc.malloc.restype = ctypes.c_void_p
        libc.free(ctypes.c_void_p(libc.malloc(ctypes.c_size_t(num_bytes))))
    _map_large_arrays()


def _map_large_arrays() -> None:
    with suppress(OSError, AttributeError):
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_MAX, _DEFAULT_MMAP_MAX)
        mallopt(_M_MMAP_THRESHOLD, 2**20)


def give_back_freed_memory() -> None:
    """Return freed memory to the system, after a phase that needed much more than the rest."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


@contextmanager
def freeing_everything() -> Iterator[None]:
    """For a phase without remaining objects: frees those that refer to themselves too, and returns their memory."""
    try:
        yield
    finally:
        gc.collect()
        give_back_freed_memory()


@contextmanager
def only_new_objects() -> Iterator[None]:
    """Context in which Python's `gc` sees only objects created there, because a search through all objects takes
    seconds.
    """
    had_frozen = gc.get_freeze_count()
    gc.freeze()
    try:
        yield
    finally:
        if not had_frozen:
            gc.unfreeze()
