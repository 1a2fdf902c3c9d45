"""`DeviceTransport`: collectives and messages of arrays that stay on their device, by the rules of NCCL.

    current stream    kernels ──┬── other kernels ──────── wait() ── kernels that read the result
    the transport's             └── earlier operations ── this one ──┘

- A method only queues its operation; the host waits neither for its GPU nor for other ranks. The exception is the first
  message between two ranks, for which both hosts connect.
- Operations of a transport run one after the other, in the order of the calls, messages too. All ranks make the same
  collectives in the same order, with the same sizes and dtypes. Only `Group.check_calls` compares them.
- Messages have no tags: those between two ranks are matched in their order. A send may end only when it is received, so
  messages that cross must be in one `exchange`.
- Ranks that use several transports call them in an order that would also work if each call blocked.
- Arrays are contiguous, of any shape. Until `wait()`, inputs are not changed and outputs are not used.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from hpctrain.arrays.library import device_arrays_of
from hpctrain.collectives.calls import Calls
from hpctrain.collectives.device.backend import Backend, Message, Work
from hpctrain.comm.device_queue import DeviceQueue
from hpctrain.comm.flight_recorder import Call
from hpctrain.comm.operation import Op

__all__ = ["DeviceTransport", "DeviceWork", "Message"]


class DeviceWork:
    """A queued operation. It keeps its arrays alive, and must be waited for. Without arguments: one that is done."""

    def __init__(self, work: Work | None = None, wait: Callable[[], None] | None = None, arrays: object = None) -> None:
        self._work, self._wait, self._arrays = work, wait, arrays

    def wait(self) -> None:
        """Let the current stream wait for it; the host goes on. Further calls do nothing."""
        if self._wait is not None:
            self._wait()
            self._work = self._wait = self._arrays = None

    def test(self) -> bool:
        """Whether the device has completed it, or `wait` was called. Arrays may be used only after `wait`."""
        return self._work is None or self._work.is_completed()


class DeviceTransport:
    """The transport of a group for the arrays of one library. It counts bytes and writes the flight record.

    Reductions compute in the dtype of the array, also in 16 bits; a mean is divided after the sum. Other operations
    take any dtype. The bytes that it counts are those of a ring.
    """

    def __init__(self, backend: Backend, rank: int, calls: Calls) -> None:
        """`backend` is connected, unless this rank is alone; `calls` are those of the group."""
        self.rank, self.size = rank, len(calls.world_ranks)
        self.description, self.device = backend.description, backend.device
        self.backend = backend
        self._traffic = calls.traffic
        self._calls = calls.of_transport()
        self._queue = DeviceQueue(backend.error, backend.close)
        if self.size > 1:
            calls.recorder.device_queues.append(self._queue)

    @property
    def num_collectives(self) -> int:
        """Those that this rank has queued."""
        return self._calls.number

    def all_reduce(self, array: Any, op: Op = Op.SUM) -> DeviceWork:
        """Combine the arrays of all ranks, in place."""
        if self.size == 1 or not array.nbytes:
            return DeviceWork()
        flat = self.backend.plain(array)
        with self._calls.collective("device all_reduce", flat, op) as call:
            work = self.backend.all_reduce(flat, op.pairwise)
        return self._queued(call, work, self._share(2 * flat.nbytes), [flat], op)

    def reduce(self, array: Any, root: int, op: Op = Op.SUM) -> DeviceWork:
        """Combine the arrays of all ranks into that of `root`; the others are undefined afterwards."""
        if self.size == 1 or not array.nbytes:
            return DeviceWork()
        flat = self.backend.plain(array)
        with self._calls.collective("device reduce", flat, op, root) as call:
            work = self.backend.reduce(flat, root, op.pairwise)
        return self._queued(call, work, self._share(flat.nbytes), [flat], op if self.rank == root else op.pairwise)

    def reduce_scatter(self, part: Any, whole: Any, op: Op = Op.SUM) -> DeviceWork:
        """Combine `whole`, of `size` equal parts, and keep that of this rank. `part` may be its place in `whole`."""
        part, whole = self.backend.plain(part), self.backend.plain(whole)
        if self.size == 1 or not whole.nbytes:
            return _copied(whole, part)
        with self._calls.collective("device reduce_scatter", whole, op) as call:
            work = self.backend.reduce_scatter(part, whole, op.pairwise)
        return self._queued(call, work, self._share(whole.nbytes), [part, whole], op)

    def all_gather(self, whole: Any, part: Any) -> DeviceWork:
        """Fill `whole` with the equal parts of all ranks. `part` may be its place in `whole`."""
        part, whole = self.backend.plain(part), self.backend.plain(whole)
        if self.size == 1 or not whole.nbytes:
            return _copied(part, whole)
        with self._calls.collective("device all_gather", whole) as call:
            work = self.backend.all_gather(whole, part)
        return self._queued(call, work, self._share(whole.nbytes), [whole, part])

    def broadcast(self, array: Any, root: int) -> DeviceWork:
        """Copy the array of `root` to all ranks."""
        if self.size == 1 or not array.nbytes:
            return DeviceWork()
        flat = self.backend.plain(array)
        with self._calls.collective("device broadcast", flat, root=root) as call:
            work = self.backend.broadcast(flat, root)
        return self._queued(call, work, self._share(flat.nbytes), [flat])

    def exchange(self, sends: Sequence[Message] = (), receives: Sequence[Message] = ()) -> DeviceWork:
        """Send and receive at the same time. Only the ranks that have messages call it; arrays may be empty."""
        (sends, own), (receives, targets) = self._sorted(sends), self._sorted(receives)
        for source, target in zip(own, targets, strict=True):
            _copied(source, target)
        if not sends and not receives:
            return DeviceWork()
        first, peer = (receives or sends)[0]
        with self._calls.message("device recv" if receives else "device send", first, peer) as call:
            work = self.backend.exchange(sends, receives)
        return self._queued(call, work, sum(array.nbytes for array, _ in sends), [*sends, *receives])

    def close(self) -> None:
        """Release the communicator. All ranks."""
        with self._calls.piece("closing NCCL"):
            self._queue.close()
        if self._queue in self._calls.recorder.device_queues:
            self._calls.recorder.device_queues.remove(self._queue)

    def _share(self, num_bytes: int) -> int:
        return num_bytes * (self.size - 1) // self.size

    def _sorted(self, messages: Sequence[Message]) -> tuple[list[Message], list[Any]]:
        """The messages with other ranks, and the arrays of those with this one; none is empty."""
        filled = [(self.backend.plain(array), peer) for array, peer in messages if array.nbytes]
        own = [array for array, peer in filled if peer == self.rank]
        return [(array, peer) for array, peer in filled if peer != self.rank], own

    def _queued(self, call: Call, work: Work, num_sent: int, arrays: Sequence[Any], op: Op = Op.SUM) -> DeviceWork:
        """The first of the `arrays` of a reduction is its result."""
        self._traffic.bytes_sent += num_sent
        recorder = self._calls.recorder
        record = recorder.record_of(call)

        def wait() -> None:
            with recorder.repeat(record, self._calls.traffic) as waiting, self._traffic.device_wait():
                work.wait()
            if is_done := self.backend.mark():
                self._queue.add(recorder.record_of(waiting), is_done)
            if op.is_mean:
                self.backend.divide(arrays[0], self.size)

        return DeviceWork(work, wait, arrays)


def _copied(source: Any, target: Any) -> DeviceWork:
    arrays = device_arrays_of(target)
    with arrays.on_gpu_of(target):
        arrays.write_back(source, target)
    return DeviceWork()
