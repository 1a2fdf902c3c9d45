"""The communicator: the interface that every algorithm uses.

Its base are point-to-point messages on contiguous NumPy buffers. Everything in `collectives/` except the native
algorithms uses only these. `native` are the collectives of the communication library itself, if it has any.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, NoReturn, Protocol, TypeVar

import numpy as np

from hpctrain.comm.operation import Op
from hpctrain.comm.window import Window
from hpctrain.errors import CommunicationError

T = TypeVar("T")

Buffer = np.ndarray
"""A C-contiguous, aligned array in host memory, of any shape, with bools, integers, floats or complex numbers in native
byte order.

One that is received into must be writable. It may have any size: no caller needs to cut it at 2 GiB.
"""


def bytes_of(buffer: Buffer) -> memoryview:
    """The memory of a buffer. Raises CommunicationError if the buffer is not contiguous."""
    if not buffer.flags.c_contiguous:
        raise CommunicationError(
            f"an array of shape {buffer.shape} and strides {buffer.strides} cannot be sent or received, because "
            "it is not contiguous: use np.ascontiguousarray"
        )
    return buffer.reshape(-1).view(np.uint8).data


def writable_bytes_of(buffer: Buffer) -> memoryview:
    """The memory of a buffer to receive into. Raises CommunicationError if it is not contiguous or read-only."""
    if not buffer.flags.writeable:
        raise CommunicationError(f"cannot receive into a read-only array of shape {buffer.shape}")
    return bytes_of(buffer)


class Request(Protocol):
    """A transfer in progress. Its buffer must not be touched until `wait` has returned or `test` has returned True."""

    def wait(self) -> object:
        """Return when the transfer is complete on this rank."""

    def test(self) -> bool:
        """Whether it is complete; then `wait` returns immediately."""


Steps = Generator[Request, None, T]
"""An algorithm that yields each transfer that must be complete before it can continue, and returns a `T`.

So its caller decides how to wait, and may run several at the same time: see `background.py`.
"""


def run(steps: Steps[T]) -> T:
    """Run an algorithm to its end, waiting for each of its transfers; returns the result of the algorithm."""
    try:
        while True:
            next(steps).wait()
    except StopIteration as end:
        result: T = end.value
        return result


def steps_of(request: Request) -> Steps[None]:
    """A transfer that has been started, as an algorithm."""
    yield request


def wait_for(requests: Iterable[Request]) -> None:
    """Return when all of these transfers are complete."""
    for request in requests:
        request.wait()


class PreparedAllReduce(NamedTuple):
    """An in-place all-reduce for buffers of one type and length, with all lookups done in advance.

    Attributes:
        reduce: performs it; all ranks must call.
        num_sent: bytes that the caller must count as sent.
    """

    reduce: Callable[[Buffer], object]
    num_sent: int = 0


class NativeCollectives(Protocol):
    """The collectives of the communication library itself. All ranks must call, in the same order.

    Buffers have the same length and dtype on all ranks. Except for `all_reduce_async`, ranks should call at about the
    same time, because the library may keep the core busy while it waits.
    """

    def all_reduce(self, buffer: Buffer, op: Op) -> None:
        """Combine the buffers of all ranks, in place."""

    def prepared(self, num_bytes: int, dtype: np.dtype[Any], op: Op) -> PreparedAllReduce:
        """`all_reduce` for buffers of this type and size."""

    def all_reduce_async(self, buffer: Buffer, op: Op) -> Request:
        """`all_reduce` without waiting."""

    def broadcast(self, buffer: Buffer, root: int) -> None:
        """Copy the buffer of `root` to every rank."""


class Communicator(Protocol):
    """A group of ranks that exchange messages. Methods marked "all ranks" hang until all ranks of the group call."""

    @property
    def rank(self) -> int:
        """This rank, from 0."""

    @property
    def size(self) -> int:
        """Number of ranks."""

    @property
    def library(self) -> str:
        """Name and version of the library that carries the messages, e.g. "Open MPI 5.0.11"."""

    @property
    def largest_tag(self) -> int:
        """At least 32766."""

    @property
    def native(self) -> NativeCollectives | None:
        """The library's own collectives, or None if it has none."""

    def send(self, buffer: Buffer, dest: int, tag: int = 0) -> None:
        """Send a contiguous buffer to rank `dest`; returns when the buffer may be reused."""

    def recv(self, buffer: Buffer, source: int, tag: int = 0) -> None:
        """Fill a contiguous buffer with the message that rank `source` sent with `tag`.

        Raises CommunicationError for a message of another length. `Group.recv` also compares its type and shape.
        """

    def isend(self, buffer: Buffer, dest: int, tag: int = 0) -> Request:
        """Start to send."""

    def irecv(self, buffer: Buffer, source: int, tag: int = 0, at_least: int | None = None) -> Request:
        """Start to receive. If the message has another length, `wait` raises CommunicationError.

        With `at_least`, a message of at least that many bytes may be shorter than the buffer, and fills its beginning.
        """

    def barrier(self) -> None:
        """Return when all ranks have called this. All ranks."""

    def idle_barrier(self) -> None:
        """A barrier for a long wait: ranks sleep meanwhile, and leave their cores to the one that works. All ranks."""

    def progress(self, awaited: int) -> None:
        """Make progress on messages, for a rank that waits for rank `awaited` by other means than a message.

        Raises CommunicationError if that rank has ended.
        """

    def gather_objects(self, value: T, root: int | None = None) -> list[T]:
        """Every rank's `value` in rank order, on every rank: for set-up, not for speed. All ranks.

        With a `root`, only that rank receives them, and the others return an empty list. If all ranks but the
        first pass the same value, the traffic does not grow with their number, and their entries may be one object.
        """

    def shared_memory(self, num_bytes: int, purpose: str = "an array") -> list[np.ndarray]:
        """One 1-D uint8 array for each rank of the group in memory that all of them can read and write, in rank order.

        This rank requests `num_bytes` (which may be 0) of zeros; errors mention the `purpose`. The memory is released
        when the last array that uses it is deleted. Only for a group within one node. All ranks. Raises
        SharedMemoryError, on all ranks.
        """

    def window(self, num_bytes: int) -> Window:
        """Memory of `num_bytes` zeros on each rank, the same number on all, which other ranks can access. All ranks.

        Raises SharedMemoryError.
        """

    def split(self, color: int, key: int = 0) -> Communicator:
        """The group of the ranks that pass the same `color`, ordered by (key, rank). All ranks."""

    def create_group(self, ranks: Sequence[int]) -> Communicator:
        """The group of these ranks, in this order. Only these ranks call this, and all of them."""

    def split_by_node(self) -> Communicator:
        """The group of the ranks that share memory with this one. All ranks."""

    def abort(self, code: int) -> NoReturn:
        """End every rank of the job immediately, with this exit code."""

    def close(self) -> None:
        """Release the resources of the group in the library. All ranks; the group cannot be used afterwards.

        Messages that have arrived and were not received, e.g. after an exception, never reach another group.
        """


def exchange(comm: Communicator, outgoing: Buffer, dest: int, incoming: Buffer, source: int) -> Steps[None]:
    """Send `outgoing` to `dest` while filling `incoming` from `source`."""
    arrival = comm.irecv(incoming, source)
    departure = comm.isend(outgoing, dest)
    yield arrival
    yield departure


def sendrecv(comm: Communicator, outgoing: Buffer, dest: int, incoming: Buffer, source: int) -> None:
    """`exchange`, and wait for both."""
    run(exchange(comm, outgoing, dest, incoming, source))


def flush_output() -> None:
    """Flush the standard output of this process; drop the text if nobody reads it any more."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):
            stream.flush()
