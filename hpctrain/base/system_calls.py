"""System calls through the C library where Python's own wrappers fall short. Does not import NumPy.

- `os.memfd_create` and `os.pidfd_open` are missing from Pythons that are built for old systems, as by conda-forge.
- Python's `mmap` keeps a file descriptor open for each mapping, and a large model has thousands of mappings.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import sys

_MFD_CLOEXEC = 1
_PR_SET_PDEATHSIG = 1
# Linux's number of the system call, for a C library without the function (glibc before 2.27).
_MEMFD_CREATE = {"x86_64": 319, "aarch64": 279, "riscv64": 279, "ppc64le": 360, "ppc64": 360, "s390x": 350}
_PIDFD_OPEN = 434  # on every processor
_MADV_POPULATE_WRITE = 23
_MAP_FAILED = ctypes.c_void_p(-1).value

_LIBC = ctypes.CDLL(None, use_errno=True)
_LIBC.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)
_LIBC.mmap.restype = ctypes.c_void_p
_LIBC.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
_LIBC.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)


def memfd_create() -> int:
    """The descriptor of a new file in memory, without a name. Other programs do not inherit it. Raises OSError."""
    if hasattr(_LIBC, "memfd_create"):
        descriptor: int = _LIBC.memfd_create(b"hpctrain", _MFD_CLOEXEC)
    elif sys.platform == "linux" and (number := _MEMFD_CREATE.get(os.uname().machine)):
        descriptor = _LIBC.syscall(ctypes.c_long(number), b"hpctrain", ctypes.c_long(_MFD_CLOEXEC))
    else:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    if descriptor < 0:
        raise _last_error()
    os.fchmod(descriptor, 0o600)
    return descriptor


def pidfd_open(pid: int) -> int:
    """A descriptor that becomes readable when the process ends. Raises OSError, also on Linux before 5.3."""
    if sys.platform != "linux":
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    descriptor: int = _LIBC.syscall(ctypes.c_long(_PIDFD_OPEN), ctypes.c_long(pid), ctypes.c_long(0))
    if descriptor < 0:
        raise _last_error()
    return descriptor


def signal_at_end_of_parent(number: int) -> None:
    """Have Linux send this signal to this process when its parent ends, however that happens; 0: none."""
    if sys.platform == "linux":
        _LIBC.prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(number))


def populate(address: int, num_bytes: int) -> bool:
    """Allocate mapped pages and enter them into the page table. False if there is no room, and before Linux 5.14."""
    return sys.platform == "linux" and not _LIBC.madvise(address, num_bytes, _MADV_POPULATE_WRITE)


class FileMapping:
    """A part of a file, mapped until this object is deleted. It holds no descriptor.

    `np.asarray(mapping)` is a 1-D uint8 array over it, which keeps it alive.
    """

    _address = 0

    def __init__(self, descriptor: int, num_bytes: int, flags: int, offset: int = 0, read_only: bool = False) -> None:
        """`num_bytes` is more than 0, `offset` a multiple of the page size, `flags` as for mmap(2). Raises OSError."""
        if offset + num_bytes > os.fstat(descriptor).st_size:  # reading behind the end would be a bus error
            raise OSError(errno.EINVAL, "The file is too short")
        access = mmap.PROT_READ if read_only else mmap.PROT_READ | mmap.PROT_WRITE
        address = _LIBC.mmap(None, num_bytes, access, flags, descriptor, offset)
        if address == _MAP_FAILED:
            raise _last_error()
        self._munmap = _LIBC.munmap  # the module may be cleared first when Python ends
        self._address, self._num_bytes = address, num_bytes
        self.__array_interface__ = {"version": 3, "data": (address, read_only), "shape": (num_bytes,), "typestr": "|u1"}

    def madvise(self, advice: int, start: int, num_bytes: int) -> None:
        """madvise(2) for bytes of this mapping; `start` is a multiple of the page size. Raises OSError."""
        if _LIBC.madvise(self._address + start, num_bytes, advice):
            raise _last_error()

    def __del__(self) -> None:
        if self._address:
            self._munmap(self._address, self._num_bytes)


def _last_error() -> OSError:
    number = ctypes.get_errno()
    return OSError(number, os.strerror(number))
