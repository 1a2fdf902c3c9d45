"""A counting communicator with which four real ranks act as a world of any size.

They are ranks 0 and 1, and the first two of the last node. Every other rank has a twin among them: the one that is also
on the first node or not, and also the first of its node or not. It passes the values of its twin, shares the twin's
memory, and answers with what it was sent. So sums are wrong, but the real ranks do what they would do in that world.
"""

from __future__ import annotations

import math
import pickle
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, NoReturn, TypeVar

import numpy as np

from hpctrain.comm.communicator import Buffer, Communicator, PreparedAllReduce, bytes_of
from hpctrain.comm.operation import Op
from hpctrain.comm.solo import CompletedRequest

T = TypeVar("T")

PER_NODE = 8

# What a rank of the world passes instead of the value of its twin, by the function that gathers.
_OWN_VALUES: dict[str, Callable[[Any, int], Any]] = {
    "Group.__init__": lambda _, rank: rank,
    "Nodes.__init__": lambda value, rank: (rank - rank % PER_NODE, value[1]),
    "gather_hosts": lambda value, rank: (
        (f"node{rank // PER_NODE}", value[1])
        if isinstance(value, tuple)
        else value and type(value)(**{**vars(value), "name": f"node{rank // PER_NODE}"})
    ),
}


def twin_of(rank: int) -> int:
    """The real rank that acts for a rank of the world."""
    return 2 * (rank >= PER_NODE) + (rank % PER_NODE > 0)


def rank_of(real_rank: int, world_size: int) -> int:
    """The place of a real rank in the world."""
    return real_rank // 2 * (world_size - PER_NODE) + real_rank % 2


def _members(real_ranks: Sequence[int], world_size: int) -> range:
    """The group that has these real ranks: one rank, a node, a rank of each node, or all."""
    first = rank_of(real_ranks[0], world_size)
    if len(real_ranks) != 2:
        return range(first, first + 1) if len(real_ranks) == 1 else range(world_size)
    return range(first, first + PER_NODE) if real_ranks[1] == real_ranks[0] + 1 else range(first, world_size, PER_NODE)


@cache
def _twins(members: range, real_ranks: tuple[int, ...]) -> bytes:
    return bytes(real_ranks.index(twin_of(rank)) for rank in members)


def _caller() -> str:
    frame = sys._getframe(1)
    while frame.f_back and (frame.f_code.co_filename == __file__ or frame.f_code.co_name in _WRAPPERS):
        frame = frame.f_back
    return frame.f_code.co_qualname


_WRAPPERS = ("gather_objects", "<listcomp>", "each", "collect", "isend", "irecv", "send", "recv")


@dataclass
class Answer:
    """Implements `Request`: a receive, which `fill` completes if it returns True."""

    fill: Callable[[], bool]
    is_done: bool = False

    def test(self) -> bool:
        """Whether it is complete."""
        self.is_done = self.is_done or self.fill()
        return self.is_done

    wait = test


class CountingCommunicator:
    """Implements `Communicator` and `NativeCollectives`. A collective of the library counts as log2(size) messages."""

    library = "Open MPI 5"
    largest_tag = 2**31 - 1

    def __init__(self, real: Communicator, real_rank: int, world_size: int, counts: Counter[tuple[str, str]]) -> None:
        """`counts` gets the messages and bytes in both directions, with the function that caused them."""
        self._real, self._real_rank, self._world_size, self._counts = real, real_rank, world_size, counts
        real_ranks = tuple(real.gather_objects(real_rank))
        self._members = _members(real_ranks, world_size)
        self._twins = _twins(self._members, real_ranks)
        self.rank, self.size = self._members.index(rank_of(real_rank, world_size)), len(self._members)
        self.native = self
        self._sent: dict[int, bytes] = {}
        self.arriving: dict[tuple[int, int], bytes] | None = None  # by source and tag, in place of copies

    def _count(self, num_bytes: int, num_messages: int = 0) -> None:
        caller = _caller()
        self._counts["messages", caller] += num_messages or math.ceil(math.log2(self.size))
        self._counts["bytes", caller] += num_bytes

    def isend(self, buffer: Buffer, dest: int, tag: int = 0) -> CompletedRequest:
        """Keeps the message for its answer."""
        self._count(buffer.nbytes, 1)
        self._sent[tag] = bytes(bytes_of(buffer))
        return CompletedRequest()

    def irecv(self, buffer: Buffer, source: int, tag: int = 0, at_least: int | None = None) -> Answer:
        """The last message that was sent, if it fits; otherwise the buffer stays as it is."""
        self._count(0 if at_least else buffer.nbytes, 1)

        def fill() -> bool:
            if buffer.dtype.kind == "f":  # weights stay the same on all ranks, and sums finite
                buffer[~(abs(buffer) < 100)] = 0
                return True
            message = self._sent.get(tag, b"") if self.arriving is None else self.arriving.pop((source, tag), None)
            if message and (at_least or buffer.nbytes) <= len(message) <= buffer.nbytes:
                bytes_of(buffer)[: len(message)] = message
                self._counts["bytes", "answers"] += len(message) if at_least else 0
            return message is not None

        return Answer(fill)

    def send(self, buffer: Buffer, dest: int, tag: int = 0) -> None:
        """As `isend`."""
        self.isend(buffer, dest, tag)

    def recv(self, buffer: Buffer, source: int, tag: int = 0) -> None:
        """As `irecv`."""
        self.irecv(buffer, source, tag).wait()

    def all_reduce(self, buffer: Buffer, op: Op) -> None:
        """Over the real ranks."""
        self._count(2 * buffer.nbytes)
        buffer[...] = op.ufunc.reduce(self._real.gather_objects(buffer))

    def prepared(self, num_bytes: int, dtype: np.dtype[Any], op: Op) -> PreparedAllReduce:
        """As `all_reduce`."""
        return PreparedAllReduce(lambda buffer: self.all_reduce(buffer, op))

    def all_reduce_async(self, buffer: Buffer, op: Op) -> CompletedRequest:
        """Leaves the buffer as it is."""
        self._count(2 * buffer.nbytes)
        return CompletedRequest()

    def broadcast(self, buffer: Buffer, root: int) -> None:
        """From the twin of the root."""
        self._count(buffer.nbytes)
        received = self._real.gather_objects(buffer)[self._twins[root]]
        if self.rank != root:
            buffer[...] = received

    def barrier(self) -> None:
        """Of the real ranks."""
        self._count(0)
        self._real.barrier()

    idle_barrier = barrier

    def progress(self, awaited: int) -> None:
        """Raises CommunicationError if the twin has ended."""
        self._real.progress(self._twins[awaited])

    def gather_objects(self, value: T, root: int | None = None) -> list[T]:
        """Counts as `ObjectGather` sends, if the real ranks can show that values differ."""
        of_twins = self._real.gather_objects(pickle.dumps(value))
        are_alike = self._real.size == 4 and len({*of_twins[1:]}) == 1
        if root not in (None, self.rank):
            self._count(len(pickle.dumps(value)))
            return []
        if are_alike:
            self._count(2 * sum(map(len, {*of_twins})))
            return [pickle.loads(of_twins[0]), *[pickle.loads(of_twins[1])] * (self.size - 1)]
        self._count(sum((8 + len(pickled)) * self._twins.count(twin) for twin, pickled in enumerate(of_twins)))
        if own := _OWN_VALUES.get(_caller()):
            values = [*map(pickle.loads, of_twins)]
            of_ranks = map(pickle.dumps, map(own, map(values.__getitem__, self._twins), self._members))
            return [*map(pickle.loads, of_ranks)]
        return [*map(pickle.loads, map(of_twins.__getitem__, self._twins))]

    def shared_memory(self, num_bytes: int, purpose: str = "an array") -> list[np.ndarray]:
        """That of the twins."""
        self._count(0)
        segments = self._real.shared_memory(num_bytes, purpose)
        return [segments[twin] for twin in self._twins]

    def split(self, color: int, key: int = 0) -> CountingCommunicator:
        """See `_members`."""
        self._count(0)
        return CountingCommunicator(self._real.split(color, key), self._real_rank, self._world_size, self._counts)

    def split_by_node(self) -> CountingCommunicator:
        """Nodes have consecutive ranks."""
        return self.split(self._real_rank // 2)

    def abort(self, code: int) -> NoReturn:
        """Ends the real ranks."""
        self._real.abort(code)

    def close(self) -> None:
        """Closes the real group."""
        self._real.close()
