"""Memory that the ranks of one node share: POSIX shared memory, with or without MPI.

    rank 0 makes a file in memory ──> every rank opens and maps it ──> each claims its own pages

Nothing has to be freed: the file has no name, and the kernel takes the pages back when the last process that maps them
drops its arrays or ends, however it ends. Each rank claims its own pages, so they lie in the memory
of its own NUMA domain, and too little memory is reported here, not by a SIGBUS in the middle of a sum. The file is
closed once it is mapped, so arrays do not count towards the limit of open files.

Pages of other ranks enter a rank's page table, and its RSS, when it first uses them: it often needs only a slice.
"""

from __future__ import annotations

import errno
import mmap
import os
import resource
import tempfile
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np

from hpctrain.base.system_calls import FileMapping, memfd_create, populate
from hpctrain.comm.available_memory import cgroup_room, node_room
from hpctrain.errors import SharedMemoryError

Backing = Callable[[], tuple[int, str]]
"""Creates an empty file in memory: its descriptor, and the path by which the other ranks open it."""

View = Callable[[int, np.ndarray], np.ndarray]
"""Returns the uint8 array through which a rank uses a file, given its descriptor and its shared mapping."""

Claim = Callable[[int, int, int, np.ndarray], str]
"""Allocates pages of a file, given its descriptor, a range of bytes and its mapping; returns why that has failed."""

SHM = "/dev/shm"

_IN_CONTAINERS = f" (ranks in containers of their own? These must share {SHM}, which --contain prevents)"
_MAX_MAP_COUNT = Path("/proc/sys/vm/max_map_count")
_FEW_MAPPINGS = 64  # other threads may have released some since a mapping failed
_SIZE_LIMITS = {errno.ENOMEM: (resource.RLIMIT_AS, "-v"), errno.EFBIG: (resource.RLIMIT_FSIZE, "-f")}


class Gathering(Protocol):
    """The methods of a communicator that are needed to set up shared memory."""

    @property
    def rank(self) -> int:
        """This rank, from 0."""

    def gather_objects(self, value: Any) -> list[Any]:
        """Every rank's `value` in rank order, on every rank. All ranks."""


def anonymous() -> tuple[int, str]:
    """A file without a name, limited only by the size of the memory; other ranks open it through /proc."""
    descriptor = memfd_create()
    return descriptor, f"/proc/{os.getpid()}/fd/{descriptor}"


def in_shm() -> tuple[int, str]:
    """A file in /dev/shm, for ranks that do not see each other in /proc because each runs in its own container.

    It has a name until all ranks have opened it. Containers often limit /dev/shm to 64 MiB in all.
    """
    return tempfile.mkstemp(prefix="hpctrain-", dir=SHM)


def map_shared(descriptor: int, num_bytes: int, offset: int = 0) -> np.ndarray:
    """Bytes of a file, from the page at `offset`, as one 1-D uint8 array, with its page table filled."""
    return _mapped(descriptor, num_bytes, getattr(mmap, "MAP_POPULATE", 0), offset)


def map_untouched(descriptor: int, num_bytes: int) -> np.ndarray:
    """Map a file without claiming its pages: the system allocates them when they are used."""
    return _mapped(descriptor, num_bytes, 0)


def _mapped(descriptor: int, num_bytes: int, flags: int, offset: int = 0) -> np.ndarray:
    if not num_bytes:
        return np.empty(0, np.uint8)
    return np.asarray(FileMapping(descriptor, num_bytes, mmap.MAP_SHARED | flags, offset))


def claim_at_once(descriptor: int, start: int, stop: int, mapped: np.ndarray | None = None) -> str:
    """Claim all pages immediately, if possible through a mapping of the whole file. `start` is that of a page.

    Ranks can populate their mappings at the same time, whereas posix_fallocate locks the file, and leaves a fault for
    each page. It remains for old kernels, and says why there is no room.
    """
    try:
        if stop > start and (mapped is None or not populate(mapped.ctypes.data + start, stop - start)):
            os.posix_fallocate(descriptor, start, stop - start)
    except OSError as error:
        return f"{error.strerror} for {_mebibytes(stop - start)}{_limit_behind(error)}"
    return ""


def resize(descriptor: int, num_bytes: int) -> str:
    """Give a file this size, without claiming pages; returns the reason if that fails."""
    try:
        if os.fstat(descriptor).st_size != num_bytes:  # else another rank has done so
            os.ftruncate(descriptor, num_bytes)
    except OSError as error:
        return f"{error.strerror} for {_mebibytes(num_bytes)}{_limit_behind(error)}"
    return ""


def claim_when_used(descriptor: int, start: int, stop: int, mapped: np.ndarray) -> str:
    """Claim pages at their first write: for memory of which most is rarely used.

    In a file system that may be full by then, all pages are claimed now.
    """
    return claim_at_once(descriptor, start, stop) if os.fstatvfs(descriptor).f_blocks else ""


def shared_segments(
    comm: Gathering,
    num_bytes: int,
    purpose: str,
    backings: Sequence[Backing] = (anonymous, in_shm),
    view: View | None = None,
    claim: Claim = claim_at_once,
) -> list[np.ndarray]:
    """One 1-D uint8 array of zeros for each rank of a node, in rank order. All of them can read and write every array.

    Args:
        comm: the ranks, all of one node.
        num_bytes: how many bytes this rank wants; 0 is allowed.
        purpose: what the memory is for, used in errors.
        backings: kinds of files to try, in order.
        view: called once all ranks have claimed their pages; it may map the file a second time.
        claim: claims the pages of this rank.

    All ranks. Raises SharedMemoryError on all of them, with the sizes, if no backing is large enough or a rank cannot
    map this much.
    """
    failures: list[str] = []
    for backing in backings:
        segments, failure = _share(comm, num_bytes, backing, view, claim)
        if not failure:
            return segments
        failures.append(failure)
    reasons = "; ".join(dict.fromkeys(failures))
    raise SharedMemoryError(f"the ranks of this node cannot share memory for {purpose}: {reasons}")


def copy_on_write(comm: Gathering, content: np.ndarray, purpose: str) -> np.ndarray:
    """Return the bytes of rank 0, which the node holds once until a rank writes to them. See `shared_segments`."""

    def map_private(descriptor: int, shared: np.ndarray) -> np.ndarray:
        if comm.rank == 0:
            shared[: len(content)] = content
        return np.asarray(FileMapping(descriptor, len(shared), mmap.MAP_PRIVATE))

    return shared_segments(comm, 0 if comm.rank else len(content), purpose, view=map_private)[0]


class _Offer(NamedTuple):
    """The message of rank 0 about the file that it has created, or the reason why it could not."""

    path: str = ""
    identity: str = ""
    free_bytes: float = 0.0
    where: str = ""
    failure: str = ""


def _share(
    comm: Gathering, num_bytes: int, backing: Backing, view: View | None, claim: Claim
) -> tuple[list[np.ndarray], str]:
    """All segments, or the first error on any rank."""
    descriptor, offer = _make(backing) if comm.rank == 0 else (-1, _Offer())
    gathered = comm.gather_objects((num_bytes, offer))
    sizes, offer = [size for size, _ in gathered], gathered[0][1]
    starts = [0, *accumulate(map(whole_pages, sizes))]
    asked = f"{_mebibytes(sum(sizes))} were asked for by {len(sizes)} ranks"
    try:
        if offer.failure:
            return [], offer.failure
        if starts[-1] > offer.free_bytes:  # the kernel kills a process that claims more than there is
            return [], f"{_mebibytes(offer.free_bytes)} are free {offer.where}, and {asked}"
        whole, failure = np.empty(0, np.uint8), ""
        if comm.rank > 0:
            descriptor, failure = open_file(offer.path, offer.identity)
        failure = failure or resize(descriptor, starts[-1])
        if not failure:
            whole, failure = _map(partial(map_untouched, descriptor, starts[-1]), starts[-1])
        failure = failure or claim(descriptor, starts[comm.rank], starts[comm.rank + 1], whole)
        failed = next(filter(None, comm.gather_objects(failure)), "")
        if view and not failed:
            whole, failure = _map(partial(view, descriptor, whole), starts[-1])
            failed = next(filter(None, comm.gather_objects(failure)), "")
        if failed:
            return [], f"{failed}, and {asked}"
    finally:
        # All ranks have reported whether they could open it, so the name or descriptor is no longer needed.
        if descriptor >= 0:
            os.close(descriptor)
        if offer.path and comm.rank == 0:
            _unlink(offer.path)
    return [whole[start : start + size] for start, size in zip(starts, sizes, strict=False)], ""


def _make(backing: Backing) -> tuple[int, _Offer]:
    try:
        descriptor, path = backing()
    except OSError as error:
        return -1, _Offer(failure=f"{error}{_limit_behind(error)}")
    return descriptor, _Offer(path, identity(descriptor), *_room(descriptor))


def identity(file: int | str) -> str:
    """Identifies a file on this machine, given its descriptor or path. Raises OSError."""
    found = os.stat(file)
    return f"{found.st_dev}:{found.st_ino}"


def open_file(path: str, expected: str) -> tuple[int, str]:
    """A descriptor of another rank's file, whose `identity` was `expected` there; or -1, and the reason.

    In a separate container, the path of another process may refer to another file.
    """
    try:
        if identity(path) == expected:
            return os.open(path, os.O_RDWR), ""
        return -1, f"{path} is another file here{_IN_CONTAINERS}"
    except OSError as error:
        return -1, f"{error}{_limit_behind(error) or _IN_CONTAINERS}"


def _room(descriptor: int) -> tuple[float, str]:
    """The number of bytes by which a file may grow, and the resource that limits it."""
    system = os.fstatvfs(descriptor)
    limits = [
        (node_room(), "of memory"),
        (cgroup_room(), "of the memory that this job or container may use"),
    ]
    if system.f_blocks:  # an anonymous file lies in a file system without a size
        limits.append((system.f_bavail * system.f_frsize, f"in {SHM} (docker run --shm-size=... makes it larger)"))
    return min(limits)


def _map(mapping: Callable[[], np.ndarray], num_bytes: int) -> tuple[np.ndarray, str]:
    """The mapped memory, or the reason why this process cannot map it."""
    try:
        return mapping(), ""
    except OSError as error:
        return np.empty(0, np.uint8), f"{error.strerror} to map {_mebibytes(num_bytes)}{_limit_behind(error)}"


def _limit_behind(error: OSError) -> str:
    """The limit of this process that may have caused an error, as a remark for its message; empty if there is none."""
    if error.errno == errno.EMFILE:
        return f" (ulimit -n allows a process {resource.getrlimit(resource.RLIMIT_NOFILE)[0]:,} open files: raise it)"
    if error.errno == errno.ENOMEM and mappings_left() <= _FEW_MAPPINGS:
        return (
            " (this process has as many mappings as sysctl vm.max_map_count allows: raise it, or use fewer shared "
            "arrays, or a larger comm.bucket_bytes)"
        )
    kind, option = _SIZE_LIMITS.get(error.errno or 0, (None, ""))
    if kind is not None and (limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
        return f" (ulimit {option} allows a process {_mebibytes(limit)}: raise it)"
    return ""


def mappings_left() -> float:
    """The number of further mappings that the kernel allows this process (vm.max_map_count); infinite if unknown."""
    try:
        with open("/proc/self/maps", "rb") as lines:
            return int(_MAX_MAP_COUNT.read_text()) - sum(1 for _ in lines)
    except (OSError, ValueError):
        return float("inf")


def common_backing(comm: Gathering) -> Backing:
    """The first backing that all ranks of a node can open. All ranks; raises SharedMemoryError on all of them."""
    failures = []
    for backing in (anonymous, in_shm):
        try:
            shared_segments(comm, 1, "messages", (backing,))
        except SharedMemoryError as error:
            failures.append(str(error))
        else:
            return backing
    raise SharedMemoryError("; ".join(failures))


class GrowingFile:
    """Memory that this rank alone creates, piece by piece, for other ranks of its node to open: see `opened`.

    It holds one descriptor for any number of pieces, until it is deleted.

    Attributes:
        path, identity: of the file.
    """

    def __init__(self, backing: Backing, purpose: str) -> None:
        """`purpose` is used in errors. Raises SharedMemoryError."""
        self._purpose = purpose
        self._descriptor, offer = _make(backing)
        if offer.failure:
            raise SharedMemoryError(f"no shared memory for {purpose}: {offer.failure}")
        removal = weakref.finalize(self, _remove, self._descriptor, offer.path, os.getpid())
        removal.atexit = offer.path.startswith(SHM)  # one without a name may stay until the process is gone
        self.path, self.identity = offer.path, offer.identity
        self._end = 0

    def extend(self, num_bytes: int) -> tuple[np.ndarray, int]:
        """A new piece of zeros, (num_bytes,) uint8, and its offset in the file. Raises SharedMemoryError."""
        offset = self._end
        memory, failure = np.empty(0, np.uint8), claim_at_once(self._descriptor, offset, offset + num_bytes)
        if not failure:
            memory, failure = _map(partial(map_shared, self._descriptor, num_bytes, offset), num_bytes)
        if failure:
            raise SharedMemoryError(f"no shared memory for {self._purpose}: {failure}")
        self._end += whole_pages(num_bytes)
        return memory, offset


def _remove(descriptor: int, path: str, owner: int) -> None:
    os.close(descriptor)
    if os.getpid() == owner:  # and not a process that was forked from it
        _unlink(path)


def _unlink(path: str) -> None:
    with suppress(OSError):  # an anonymous file has nothing to unlink
        os.unlink(path)


def opened(path: str, expected: str, num_bytes: int, offset: int = 0) -> np.ndarray:
    """Memory created by another rank of the node, where its `identity` was `expected`: (num_bytes,) uint8.

    Raises SharedMemoryError.
    """
    memory = np.empty(0, np.uint8)
    descriptor, failure = open_file(path, expected)
    if not failure:
        memory, failure = _map(partial(map_shared, descriptor, num_bytes, offset), num_bytes)
        os.close(descriptor)
    if failure:
        raise SharedMemoryError(failure)
    return memory


def common_file(comm: Gathering, purpose: str, backings: Sequence[Backing] = (anonymous, in_shm)) -> int:
    """A descriptor of one empty file, on each rank of a node. All ranks; raises SharedMemoryError on all."""
    failures = []
    for backing in backings:
        descriptor, offer = _make(backing) if comm.rank == 0 else (-1, _Offer())
        offer = comm.gather_objects(offer)[0]
        failure = offer.failure
        if comm.rank > 0 and not failure:
            descriptor, failure = open_file(offer.path, offer.identity)
        failure = next(filter(None, comm.gather_objects(failure)), "")
        if offer.path and comm.rank == 0:
            _unlink(offer.path)
        if not failure:
            return descriptor
        if descriptor >= 0:
            os.close(descriptor)
        failures.append(failure)
    raise SharedMemoryError(f"the ranks of this node cannot share {purpose}: {'; '.join(dict.fromkeys(failures))}")


def whole_pages(num_bytes: int) -> int:
    """`num_bytes`, rounded up to a multiple of the page size."""
    return -(-num_bytes // mmap.PAGESIZE) * mmap.PAGESIZE


def joined(segments: Sequence[np.ndarray]) -> np.ndarray:
    """One 1-D uint8 array over the segments of one call, whose sizes must be multiples of `mmap.PAGESIZE`.

    So ranks own parts of one array, each on pages that it claimed itself.
    """
    sizes = [segment.size for segment in segments]
    if any(size % mmap.PAGESIZE for size in sizes):
        raise ValueError(f"segments of {sizes} bytes have gaps between them: pages have {mmap.PAGESIZE}")
    first = next((segment for segment in segments if segment.size), segments[0])
    return np.lib.stride_tricks.as_strided(first, (sum(sizes),), (1,))


def _mebibytes(num_bytes: float) -> str:
    return f"{num_bytes / 2**20:,.1f} MiB"
