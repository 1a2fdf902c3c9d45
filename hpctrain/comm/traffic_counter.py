"""A communicator that counts the bytes that it sends."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, NoReturn, TypeVar

import numpy as np

from hpctrain.comm.communicator import Buffer, Communicator, NativeCollectives, PreparedAllReduce, Request
from hpctrain.comm.operation import Op
from hpctrain.comm.window import Window

T = TypeVar("T")


@dataclass
class TrafficCounter:
    """Bytes and messages sent by one rank, and the seconds it spent on communication, including waiting for others."""

    bytes_sent: int = 0
    seconds: float = 0.0
    on_timed: Callable[[float, float], None] | None = None  # called with start and seconds of each operation
    device_wait: Callable[[], AbstractContextManager[object]] = nullcontext  # around each wait of a GPU's stream

    def add(self, start: float, seconds: float) -> None:
        """Count a period that was timed elsewhere."""
        self.seconds += seconds
        if self.on_timed is not None:
            self.on_timed(start, seconds)

    def run(self, communicate: Callable[..., object], *arguments: object) -> None:
        """Call a function, and count its seconds as communication."""
        start = time.perf_counter()
        try:
            communicate(*arguments)
        finally:
            self.add(start, time.perf_counter() - start)

    def timed(self) -> AbstractContextManager[None]:
        """Count the seconds of a block as communication."""
        return _TimedBlock(self)


class _TimedBlock:
    def __init__(self, traffic: TrafficCounter) -> None:
        self._traffic = traffic

    def __enter__(self) -> None:
        self._start = time.perf_counter()

    def __exit__(self, *_: object) -> None:
        self._traffic.add(self._start, time.perf_counter() - self._start)


class MeteredCollectives:
    """Implements `NativeCollectives` by others; counts the minimum that any algorithm makes a rank send on average."""

    def __init__(self, native: NativeCollectives, size: int, traffic: TrafficCounter) -> None:
        self._native = native
        self._size = size
        self._traffic = traffic

    def all_reduce(self, buffer: Buffer, op: Op) -> None:
        """Counts 2 (p-1)/p n bytes."""
        self._count(2 * buffer.nbytes)
        self._native.all_reduce(buffer, op)

    def prepared(self, num_bytes: int, dtype: np.dtype[Any], op: Op) -> PreparedAllReduce:
        """2 (p-1)/p n bytes, which the caller must count."""
        return PreparedAllReduce(self._native.prepared(num_bytes, dtype, op).reduce, self._share(2 * num_bytes))

    def all_reduce_async(self, buffer: Buffer, op: Op) -> Request:
        """Counts 2 (p-1)/p n bytes."""
        self._count(2 * buffer.nbytes)
        return self._native.all_reduce_async(buffer, op)

    def broadcast(self, buffer: Buffer, root: int) -> None:
        """Counts (p-1)/p n bytes."""
        self._count(buffer.nbytes)
        self._native.broadcast(buffer, root)

    def _count(self, num_bytes: int) -> None:
        self._traffic.bytes_sent += self._share(num_bytes)

    def _share(self, num_bytes: int) -> int:
        return num_bytes * (self._size - 1) // self._size


class MeteredWindow:
    """Implements `Window` by another one, and counts what this rank writes into the memory of others.

    Reads from the memory of others are counted too, because no other rank could count them.
    """

    def __init__(self, window: Window, rank: int, traffic: TrafficCounter) -> None:
        self._window = window
        self._rank = rank
        self._traffic = traffic

    def put(self, values: np.ndarray, rank: int, offset: int) -> None:
        """Counts the bytes."""
        self._count(values, rank)
        self._window.put(values, rank, offset)

    def get(self, into: np.ndarray, rank: int, offset: int) -> None:
        """Counts the bytes."""
        self._count(into, rank)
        self._window.get(into, rank, offset)

    def add(self, values: np.ndarray, rank: int, offset: int) -> None:
        """Counts the bytes."""
        self._count(values, rank)
        self._window.add(values, rank, offset)

    def add_alone(self, values: np.ndarray, rank: int, offset: int) -> None:
        """Counts the bytes."""
        self._count(values, rank)
        self._window.add_alone(values, rank, offset)

    def count_update(self) -> int:
        """Not counted."""
        return self._window.count_update()

    @property
    def num_updates(self) -> int:
        """Not counted."""
        return self._window.num_updates

    def close(self) -> None:
        """Closes the window."""
        self._window.close()

    def _count(self, array: np.ndarray, rank: int) -> None:
        if rank != self._rank:
            self._traffic.bytes_sent += array.nbytes


class MeteredCommunicator:
    """Implements `Communicator` by another one, and counts its messages in `traffic`."""

    def __init__(self, comm: Communicator, traffic: TrafficCounter) -> None:
        self._comm = comm
        self._traffic = traffic
        self.rank = comm.rank
        self.size = comm.size
        self.library = comm.library
        self.largest_tag = comm.largest_tag
        self.native = MeteredCollectives(comm.native, comm.size, traffic) if comm.native else None

    def send(self, buffer: Buffer, dest: int, tag: int = 0) -> None:
        """Counts the message."""
        self._traffic.bytes_sent += buffer.nbytes
        self._comm.send(buffer, dest, tag)

    def recv(self, buffer: Buffer, source: int, tag: int = 0) -> None:
        """Not counted: a message is counted by its sender."""
        self._comm.recv(buffer, source, tag)

    def isend(self, buffer: Buffer, dest: int, tag: int = 0) -> Request:
        """Counts the message."""
        self._traffic.bytes_sent += buffer.nbytes
        return self._comm.isend(buffer, dest, tag)

    def irecv(self, buffer: Buffer, source: int, tag: int = 0, at_least: int | None = None) -> Request:
        """Passed on."""
        return self._comm.irecv(buffer, source, tag, at_least)

    def barrier(self) -> None:
        """Not counted."""
        self._comm.barrier()

    def idle_barrier(self) -> None:
        """Not counted."""
        self._comm.idle_barrier()

    def progress(self, awaited: int) -> None:
        """Not counted."""
        self._comm.progress(awaited)

    def gather_objects(self, value: T, root: int | None = None) -> list[T]:
        """Not counted, because it is only used for set-up."""
        return self._comm.gather_objects(value, root)

    def shared_memory(self, num_bytes: int, purpose: str = "an array") -> list[np.ndarray]:
        """Not counted: nothing is sent."""
        return self._comm.shared_memory(num_bytes, purpose)

    def window(self, num_bytes: int) -> MeteredWindow:
        """Accesses to the window are counted."""
        return MeteredWindow(self._comm.window(num_bytes), self.rank, self._traffic)

    def split(self, color: int, key: int = 0) -> MeteredCommunicator:
        """The new group uses the same counter."""
        return MeteredCommunicator(self._comm.split(color, key), self._traffic)

    def create_group(self, ranks: Sequence[int]) -> MeteredCommunicator:
        """The new group uses the same counter."""
        return MeteredCommunicator(self._comm.create_group(ranks), self._traffic)

    def split_by_node(self) -> MeteredCommunicator:
        """The new group uses the same counter."""
        return MeteredCommunicator(self._comm.split_by_node(), self._traffic)

    def abort(self, code: int) -> NoReturn:
        """Ends all ranks."""
        self._comm.abort(code)

    def close(self) -> None:
        """Closes the communicator."""
        self._comm.close()
