"""The shared memory of the ranks of a local job: how it is created, found and laid out. Does not import NumPy.

    endings     p lines                           how each rank ended, as the launcher or another rank wrote
    barriers    CONTEXTS x p lines                how often each rank has reached a barrier of each group
    rings       p x p x (2 lines + ring bytes)    the messages of each rank to each rank, itself included

A line is a cache line (64 bytes); data written by two ranks never share one. The launcher creates the memory before it
starts the ranks, which inherit its open descriptor. The memory has no name, so ranks need not agree on one, and nothing
remains when all of them are killed. A page costs nothing until it is used.
"""

from __future__ import annotations

import errno
import mmap
import os
from contextlib import suppress
from dataclasses import dataclass
from fcntl import F_DUPFD_CLOEXEC, fcntl

from hpctrain.base.system_calls import memfd_create, pidfd_open
from hpctrain.comm.local.exit_status import UNKNOWN_EXIT_CODE, has_ended
from hpctrain.errors import EnvironmentProblem

CONTEXTS = 1024
"""Maximum number of groups of a rank at the same time."""

RING_BYTES = 2**20
"""The size of a ring with up to 32 ranks."""

_LINE = 64
_WORD = 8  # numbers are int64, which 64-bit processors read and write atomically
_WORDS = _LINE // _WORD
_RUNS = 0  # word of a rank that has not ended; an exit code or minus a signal is kept as this much more:
_ENDED = 1000


@dataclass(frozen=True)
class LocalProcess:
    """A process that `hpctrain.local` has started, and its place among the others."""

    rank: int
    size: int
    descriptor: int  # of the open memory


@dataclass(frozen=True)
class Ring:
    """The position of one ring. Its counters are words that count bytes since the beginning."""

    head: int  # index of the word with the number of bytes read
    tail: int  # index of the word with the number of bytes written
    data: memoryview


class MappedMemory:
    """The memory, mapped.

    Attributes:
        size: number of ranks.
        words: all of it as int64.
    """

    def __init__(self, descriptor: int, size: int) -> None:
        """Map the memory that `create` made for `size` ranks.

        Raises EnvironmentProblem if `descriptor` is something else, or if the system cannot map it.
        """
        try:
            found = os.fstat(descriptor).st_size
        except OSError:
            found = 0
        if found != _num_bytes(size):
            raise EnvironmentProblem(
                f"this process is not one of the {size} local ranks: it was started by one of them, and inherited "
                "the variables HPCTRAIN_LOCAL_*, but not the memory. Unset these variables to start it separately"
            )
        try:
            self._bytes = memoryview(mmap.mmap(descriptor, found))
        except OSError as error:
            raise _no_memory(size, error) from error
        self.size = size
        self.words = self._bytes.cast("q")
        self._watched: dict[int, int] = {}  # process ids, by rank

    def ring(self, source: int, dest: int) -> Ring:
        """The ring from rank `source` to rank `dest`."""
        ring_bytes = _ring_bytes(self.size)
        start = (1 + CONTEXTS) * self.size * _LINE + (source * self.size + dest) * (2 * _LINE + ring_bytes)
        data = self._bytes[start + 2 * _LINE : start + 2 * _LINE + ring_bytes]
        return Ring(start // _WORD, (start + _LINE) // _WORD, data)

    def barrier(self, context: int, rank: int) -> int:
        """Index of a counter in `words`: how often `rank` has reached a barrier of the group `context`."""
        return ((1 + context) * self.size + rank) * _WORDS

    def ending(self, rank: int) -> int | None:
        """The exit code of a rank, or the negative number of the signal that killed it; None while it runs."""
        if (pid := self._watched.get(rank)) is not None and has_ended(pid):
            self._watched.pop(rank, None)
            self.set_ending(rank, UNKNOWN_EXIT_CODE)
        word = self.words[rank * _WORDS]
        return None if word == _RUNS else word - _ENDED

    def watch(self, rank: int, pid: int) -> None:
        """Detect from now on whether a rank has ended, if it was not started by the launcher of hpctrain."""
        with suppress(OSError):  # an old kernel, or a rank in another container
            os.close(pidfd_open(pid))  # opened for each look, so that descriptors do not grow with the ranks
            self._watched[rank] = pid

    def set_ending(self, rank: int, code: int) -> None:
        """Inform all ranks that one has ended."""
        self.words[rank * _WORDS] = _ENDED + code

    def aborts(self, rank: int) -> bool:
        """Whether a rank has requested the end of all ranks."""
        return self.words[rank * _WORDS + 1] != 0

    def set_aborts(self, rank: int) -> None:
        """Request the end of all ranks, whatever the exit code of this one."""
        self.words[rank * _WORDS + 1] = 1


def create(size: int) -> int:
    """Create the memory for `size` ranks as an anonymous file; returns its descriptor.

    Other programs do not inherit the descriptor. Raises EnvironmentProblem if the system does not provide such files.
    """
    try:
        made = memfd_create()
        descriptor = fcntl(made, F_DUPFD_CLOEXEC, 3)  # lower ones are standard input and output, even if closed
        os.close(made)
    except OSError as error:
        advice = "raise ulimit -n" if error.errno == errno.EMFILE else "start the ranks with mpirun or srun instead"
        raise EnvironmentProblem(
            f"cannot create the memory that {size} local ranks share (memfd_create: {error.strerror}): {advice}"
        ) from error
    try:
        os.ftruncate(descriptor, _num_bytes(size))
    except OSError as error:
        os.close(descriptor)
        raise _no_memory(size, error) from error
    return descriptor


def _no_memory(size: int, error: OSError) -> EnvironmentProblem:
    wanted = f"{_num_bytes(size) / 2**20:,.0f} MiB of address space for {size} local ranks to share"
    option = {errno.EFBIG: "-f", errno.EMFILE: "-n"}.get(error.errno or 0, "-v")
    return EnvironmentProblem(
        f"cannot map {wanted} ({error}): start fewer ranks (-n, run.local_ranks), or raise ulimit {option}"
    )


def _num_bytes(size: int) -> int:
    return (1 + CONTEXTS) * size * _LINE + size * size * (2 * _LINE + _ring_bytes(size))


def _ring_bytes(size: int) -> int:
    """Even short messages touch a whole ring in time. So all rings share 1 GiB, unless that leaves each too little."""
    kibibytes = max(2**20 // size**2, 16)
    return min(kibibytes * 1024, RING_BYTES)
