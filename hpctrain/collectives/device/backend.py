"""`Backend`: the library below a `DeviceTransport`, and how ranks connect it."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Protocol

from hpctrain.collectives.device.path import agreed
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.device_queue import IsDone
from hpctrain.comm.operation import Op
from hpctrain.errors import EnvironmentProblem

Message = tuple[Any, int]
"""An array, and the rank that it goes to or comes from."""

_SECONDS_TO_CONNECT = 600


class Work(Protocol):
    """A queued operation, with the methods of torch's."""

    def wait(self) -> object:
        """Let the current stream wait for it."""

    def is_completed(self) -> bool:
        """Whether the device has completed it."""


class Backend(Protocol):
    """One communicator. Operations are those of `DeviceTransport`, for `plain` arrays that are not empty.

    `Op.MEAN` is never passed.
    """

    description: str
    device: int

    def place(self) -> str:
        """What tells this GPU from the others of its node, however processes number them; empty: it may be shared."""

    def meet(self, comm: Communicator) -> None:
        """Exchange addresses. All ranks; an EnvironmentProblem is raised on all."""

    def connect(self, number: int) -> int:
        """Connect, and return the sum of `number` over all ranks. All ranks, in a new thread."""

    def plain(self, array: Any) -> Any:
        """The memory of a contiguous array as a 1-D array that autograd does not watch."""

    def all_reduce(self, array: Any, op: Op) -> Work:
        """ncclAllReduce."""

    def reduce(self, array: Any, root: int, op: Op) -> Work:
        """ncclReduce."""

    def reduce_scatter(self, part: Any, whole: Any, op: Op) -> Work:
        """ncclReduceScatter."""

    def all_gather(self, whole: Any, part: Any) -> Work:
        """ncclAllGather."""

    def broadcast(self, array: Any, root: int) -> Work:
        """ncclBroadcast."""

    def exchange(self, sends: Sequence[Message], receives: Sequence[Message]) -> Work:
        """ncclSend and ncclRecv in one group."""

    def divide(self, array: Any, divisor: int) -> None:
        """Divide in place, on the current stream of its GPU."""

    def mark(self) -> IsDone | None:
        """Tells any thread whether the current stream has got here; None if there is nothing to ask."""

    def error(self) -> str:
        """An asynchronous error of the communicator; empty if there is none. Any thread."""

    def abort(self) -> None:
        """Give up all operations."""

    def close(self) -> None:
        """Complete all operations, and release the communicator. All ranks."""


def connect(backend: Backend, comm: Communicator, path: str) -> None:
    """Connect, and test the communicator with one sum. All ranks; raises EnvironmentProblem on all if one fails.

    A rank would wait inside NCCL for one that has failed. So a thread connects, while ranks compare their progress.
    """
    backend.meet(comm)
    total: Future[int] = Future()
    expected = comm.size * (comm.size + 1) // 2

    def attempt() -> None:
        try:
            total.set_result(backend.connect(comm.rank + 1))
        except Exception as error:  # raised by `is_connected`
            total.set_exception(error)

    def is_connected() -> bool:
        thread.join(1.0)
        if not total.done():
            if seconds >= _SECONDS_TO_CONNECT:
                raise EnvironmentProblem(f"it has not connected in {seconds} s: NCCL_DEBUG=INFO shows why")
            return False
        if total.result() != expected:
            raise EnvironmentProblem(f"NCCL's test sum of 1 to {comm.size} is {total.result()} instead of {expected}")
        return True

    thread = threading.Thread(target=attempt, name="hpctrain connects", daemon=True)
    thread.start()
    seconds = 1
    try:
        while not all(comm.gather_objects(agreed(comm, path, is_connected))):
            seconds += 1
    except EnvironmentProblem:
        threading.Thread(target=_abort, args=(backend,), daemon=True).start()  # this may wait for others too
        raise


def _abort(backend: Backend) -> None:
    with suppress(RuntimeError):  # the cause has been reported
        backend.abort()
