"""Collectives for arrays of any library, by messages, as steps that blocking and asynchronous calls share.

    caller   read the arrays ─────┐                                 ┌──── write the result, or make it
    any thread                    └── steps, on buffers of the host ┘

Shapes and dtypes are those of the methods of `Group` with the same names. Arrays on a GPU are read and written by the
calling thread, on its own stream. 16-bit numbers that are only copied are sent as integers.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

import numpy as np

from hpctrain.arrays.library import bits_of, dtype_name, gpu_arrays_of, library_of
from hpctrain.collectives import by_size
from hpctrain.collectives.agreement import SHORT_BYTES, require_same_call
from hpctrain.collectives.all_to_all import all_to_all_steps
from hpctrain.collectives.broadcast import broadcast_steps
from hpctrain.collectives.messages import (
    check_lengths,
    exchange_lengths,
    exchange_lengths_pairwise,
    receive_labelled,
    send_labelled,
    sendable,
    summed_lengths,
)
from hpctrain.collectives.operands import shape_but_length
from hpctrain.comm.background import BackgroundTask, BackgroundWorker
from hpctrain.comm.communicator import Communicator, Request, Steps, run, steps_of, wait_for
from hpctrain.comm.operation import Op
from hpctrain.layout.blocks import block, block_start

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
V = TypeVar("V")

Read = Callable[[Any], np.ndarray]
"""Returns the contents of an array, contiguous in host memory: the array itself (`on_host`), or a copy."""

_SHORT_BYTES = 64 * 1024
"""A single transfer up to this size is left to MPI: waking the worker takes 20 us, as long as the transfer."""


class ArrayCall(Protocol[T_co]):
    """A collective or a message whose input arrays have been read, ready to run or to start."""

    def run(self) -> T_co:
        """Wait until it is complete; returns the result for the caller."""

    def start(self, worker: BackgroundWorker) -> Request:
        """Let it run while the caller computes; returns an object to wait for."""

    def result(self, value: Any) -> T_co:
        """The result for the caller, given the value of that `wait`. Called in the thread that waits."""


class ArraySteps(NamedTuple, Generic[V, T]):
    """Implements `ArrayCall` with the steps of an algorithm on buffers in host memory."""

    steps: Steps[V]
    result: Callable[[V], T]

    def after(self, first: Steps[None]) -> ArraySteps[V, T]:
        """The same after other steps, if these raise no exception."""

        def steps() -> Steps[V]:
            yield from first
            return (yield from self.steps)

        return ArraySteps(steps(), self.result)

    def run(self) -> T:
        """Wait for all steps."""
        return self.result(run(self.steps))

    def start(self, worker: BackgroundWorker) -> BackgroundTask[V]:
        """Runs the first steps immediately, so that messages are sent now."""
        task = BackgroundTask(self.steps)
        if not task.test():
            worker.add(task)
        return task


class ArrayTransfer(NamedTuple, Generic[T]):
    """Implements `ArrayCall` for a transfer that the communicator has already started."""

    request: Request
    needs_polling: bool
    result: Callable[[Any], T]

    def run(self) -> T:
        """Wait for the transfer."""
        return self.result(self.request.wait())

    def start(self, worker: BackgroundWorker) -> Request:
        """The worker polls long transfers, because they make progress only during calls."""
        is_left = self.needs_polling and not self.request.test()
        return worker.start(steps_of(self.request)) if is_left else self.request


class _All(NamedTuple):
    """Implements `Request` for several transfers."""

    requests: Sequence[Request]

    def wait(self) -> None:
        """Return when all are complete."""
        wait_for(self.requests)

    def test(self) -> bool:
        """Whether all are complete."""
        return all(request.test() for request in self.requests)


def copied(array: Any) -> np.ndarray:
    """For operations that continue after the call has returned, when the caller may change the array."""
    return library_of(array).to_host(array)


def all_reduce(comm: Communicator, array: Any, op: Op) -> ArrayCall[Any]:
    """Uses the library's asynchronous all-reduce if `comm` has one, otherwise `by_size`; in place. All ranks.

    Ranks must know that their arrays have the same length and dtype.
    """
    buffer, result = _combined_in_place(comm, array, op)
    if comm.native:
        return ArrayTransfer(comm.native.all_reduce_async(buffer, op), buffer.nbytes > _SHORT_BYTES, result)
    return ArraySteps(by_size.all_reduce_steps(comm, buffer, op.pairwise), result)


def compared_all_reduce(comm: Communicator, array: Any, op: Op, call: str) -> ArraySteps[None, Any]:
    """In place, after `require_same_call`, with which a short array travels. All ranks."""
    buffer, result = _combined_in_place(comm, array, op)
    flat = buffer.reshape(-1)
    if flat.nbytes <= SHORT_BYTES:
        return ArraySteps(require_same_call(comm, call, flat, op.pairwise), result)
    return ArraySteps(by_size.all_reduce_steps(comm, flat, op.pairwise), result).after(require_same_call(comm, call))


def reduce_scatter(comm: Communicator, array: Any, op: Op) -> ArraySteps[None, Any]:
    """Returns a new 1-D array: this rank's block of the combination. All ranks."""
    buffer = copied(array).reshape(-1)
    op.check(buffer.dtype)
    steps = by_size.reduce_scatter_steps(comm, buffer, partial(block_start, buffer.size, comm.size), op)
    return ArraySteps(steps, lambda _: _array_of(buffer[block(buffer.size, comm.size, comm.rank)].copy(), array))


def all_gather(
    comm: Communicator, array: Any, read: Read = copied, add_up: Callable[[np.ndarray], object] | None = None
) -> ArraySteps[np.ndarray, Any]:
    """Returns a new array: those of all ranks, concatenated along the first axis. All ranks.

    `add_up` sums an array over all ranks, in place. If it is given, the lengths travel in one call of it.
    """
    length, *rest = tuple(array.shape) or (1,)
    own, kind = read(bits_of(array)).reshape(-1), f"{array.dtype} {shape_but_length(array)}"

    def steps() -> Steps[np.ndarray]:
        lengths = summed_lengths(comm, length, kind, add_up) if add_up else None
        if lengths is None:
            lengths = yield from exchange_lengths(comm, length, kind)
        gathered = np.empty((sum(lengths), *rest), own.dtype)
        rows, buffer = np.cumsum([0, *lengths]), sendable(gathered.reshape(-1))
        gathered[rows[comm.rank] : rows[comm.rank + 1]] = own.reshape(length, *rest)
        edges = rows * (buffer.size // max(len(gathered), 1))
        yield from by_size.all_gather_steps(comm, buffer, edges.item)
        return gathered

    return ArraySteps(steps(), lambda gathered: _of_bits(gathered, array))


def all_to_all(
    comm: Communicator, arrays: Sequence[Any], lengths: Sequence[int] = (), read: Read = copied
) -> ArraySteps[list[np.ndarray], list[Any]]:
    """Returns new 1-D arrays: those that each rank has sent to this one, with these lengths, if known. All ranks."""
    outgoing = [read(bits_of(array)).reshape(-1) for array in arrays]
    check_lengths(comm.rank, arrays, lengths)

    def steps() -> Steps[list[np.ndarray]]:
        known = lengths if len(lengths) else (yield from exchange_lengths_pairwise(comm, outgoing))
        incoming = [np.empty(length, outgoing[0].dtype) for length in known]
        yield from all_to_all_steps(comm, [sendable(part) for part in outgoing], [sendable(part) for part in incoming])
        return incoming

    return ArraySteps(steps(), lambda incoming: list(map(_of_bits, incoming, arrays)))


def broadcast(comm: Communicator, array: Any, root: int) -> ArraySteps[None, Any]:
    """The array, which becomes that of `root`. All ranks."""
    buffer, result = _filled_in_place(array, is_read=comm.rank == root)
    return ArraySteps(broadcast_steps(comm, buffer, root), result)


def send(comm: Communicator, array: Any, dest: int, tag: int, read: Read = copied) -> ArrayCall[None]:
    """Starts immediately: messages between two ranks arrive in the order in which they are sent."""
    buffer = sendable(read(bits_of(array)))
    sent = _All(send_labelled(comm, buffer, array, dest, tag))
    return ArrayTransfer(sent, buffer.nbytes > _SHORT_BYTES or comm.native is None, lambda _: None)


def recv(
    comm: Communicator, array: Any, source: int, tag: int, queue: deque[object], library: str = ""
) -> ArraySteps[bool, Any]:
    """The array, once it is filled; see `receive_labelled`."""
    buffer, result = _filled_in_place(array, is_read=False)
    return ArraySteps(receive_labelled(comm, buffer, array, source, tag, queue, library), result)


def _in_place(array: Any, *, is_read: bool = True) -> tuple[np.ndarray, Callable[[], Any]]:
    """A host buffer with the contents of `array`, and a function that copies the buffer back and returns `array`."""
    library = library_of(array)
    view = library.view(array)
    if view is not None:
        buffer = view
    elif is_read or gpu_arrays_of(array) is None:
        buffer = library.to_host(array)
    else:
        buffer = np.empty(array.shape, dtype_name(array.dtype))

    def write() -> Any:
        if view is None:
            library.from_host(buffer, array)
        return array

    return buffer, write


def _combined_in_place(comm: Communicator, array: Any, op: Op) -> tuple[np.ndarray, Callable[[object], Any]]:
    """A buffer to combine with `op.pairwise`, and a function that finishes it, copies it back and returns `array`."""
    buffer, write = _in_place(array)
    op.check(buffer.dtype)

    def result(_: object) -> Any:
        op.finish(buffer, comm.size)
        return write()

    return buffer, result


def _filled_in_place(array: Any, *, is_read: bool) -> tuple[np.ndarray, Callable[[object], Any]]:
    """A buffer for messages with the contents of `array`, and a function that copies it back and returns `array`."""
    buffer, write = _in_place(bits_of(array), is_read=is_read)

    def result(_: object) -> Any:
        write()
        return array

    return sendable(buffer), result


def _of_bits(buffer: np.ndarray, like: Any) -> Any:
    """Same as `_array_of`, for a buffer that was sent as `bits_of` such arrays."""
    made = _array_of(buffer, bits_of(like))
    return made if made.dtype == like.dtype else made.view(like.dtype)


def _array_of(buffer: np.ndarray, like: Any) -> Any:
    """A new array with the contents of `buffer`, of the library, dtype and device of `like`; a view if possible."""
    library = library_of(like)
    empty = library.empty(like, 0)
    if library.view(empty) is not None:
        return library.wrap(buffer)
    made = library.empty(like, buffer.size)
    library.from_host(buffer.reshape(-1), made)
    return made.reshape(buffer.shape)
