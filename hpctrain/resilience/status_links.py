"""How the statuses of ranks reach the two listeners of the stall watch.

Up to `MOST_DIRECT` ranks send to them directly. More form blocks of about the square root of their number. The first
and the last rank of a block are its relays, and both forward all its statuses: one stopped rank hides no other.

    ranks of a block  ── status ──>  its two relays  ── bundle ──>  rank 0 and rank p-1
"""

from __future__ import annotations

import math
import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from hpctrain.comm.communicator import Communicator, Request
from hpctrain.errors import CommunicationError
from hpctrain.resilience.rank_status import NUM_BYTES

MOST_DIRECT = 64

_UNREACHABLE = (CommunicationError, RuntimeError)  # of messages to a rank that has ended; those of MPI are the second
_LENGTH = struct.Struct("=q")
_ENTRY = struct.Struct(f"=qd{NUM_BYTES}s")  # of a bundle: rank, seconds since its status arrived, status


def blocks_of(size: int) -> list[range]:
    """The blocks of a world."""
    length = max(MOST_DIRECT, math.isqrt(size))
    return [range(first, min(first + length, size)) for first in range(0, size, length)]


def ends_of(*blocks: range) -> list[int]:
    """The first and the last rank of each."""
    return sorted({rank for block in blocks for rank in (block[0], block[-1])})


def bundle_bytes(num_ranks: int) -> int:
    """The most that a bundle of so many statuses takes."""
    return (num_ranks + 1) * _ENTRY.size


def pack(entries: Iterable[tuple[int, float, bytes]], is_urgent: bool) -> bytes:
    """A bundle; its first byte says whether a listener must read it."""
    return bytes([is_urgent]) + zlib.compress(b"".join(_ENTRY.pack(*entry) for entry in entries), 1)


def unpack(bundle: bytes) -> Iterator[tuple[int, float, bytes]]:
    """The entries of `pack`."""
    return _ENTRY.iter_unpack(zlib.decompress(bundle[1:]))


class StatusLinks:
    """Messages of one kind, of at most `num_bytes`, to the ranks `targets` and from `sources`. Nothing waits."""

    def __init__(
        self,
        comm: Communicator,
        tag: int,
        num_bytes: int,
        targets: Sequence[int],
        sources: Sequence[int],
        gone: set[int],
    ) -> None:
        """Ranks that cannot be reached are added to `gone`."""
        self._comm, self._tag, self._num_bytes, self._gone = comm, tag, num_bytes, gone
        self.targets = [rank for rank in targets if rank != comm.rank]
        self._sources = {*sources} - {comm.rank}  # that have not sent their last message
        self._arrivals: dict[int, tuple[Request, np.ndarray]] = {}
        self._departures: dict[int, Request] = {}

    def send(self, message: bytes) -> None:
        """Send to each target that has received the previous message, so that messages do not pile up."""
        for rank in self.targets:
            try:
                if rank not in self._gone and (rank not in self._departures or self._departures[rank].test()):
                    self._start(message, rank)
            except _UNREACHABLE:
                self._gone.add(rank)

    def receive(self) -> Iterator[tuple[int, bytes]]:
        """The messages that have arrived, with their senders."""
        for rank in sorted(self._sources - self._gone):
            try:
                while rank in self._sources and self._arrival(rank).test():
                    if message := self._take(rank):
                        yield rank, message
            except _UNREACHABLE:
                self._gone.add(rank)

    def close(self) -> None:
        """Complete all transfers, the empty message of each rank being the last. All ranks."""
        earlier = [*self._departures.values()]  # a long one is complete only once it has been received
        for rank in self.targets:
            self._start(b"", rank)
        for rank in sorted(self._sources - self._gone):
            while rank in self._sources:
                self._arrival(rank).wait()
                self._take(rank)
        for departure in (*earlier, *self._departures.values()):
            departure.wait()

    def _start(self, message: bytes, rank: int) -> None:
        content = np.frombuffer(_LENGTH.pack(len(message)) + message, np.uint8)
        self._departures[rank] = self._comm.isend(content, rank, self._tag)

    def _arrival(self, rank: int) -> Request:
        if rank not in self._arrivals:
            room = np.empty(_LENGTH.size + self._num_bytes, np.uint8)
            self._arrivals[rank] = self._comm.irecv(room, rank, self._tag, _LENGTH.size), room
        return self._arrivals[rank][0]

    def _take(self, rank: int) -> bytes:
        _, room = self._arrivals.pop(rank)
        (length,) = _LENGTH.unpack_from(room.data)
        if not length:
            self._sources.remove(rank)
        return room[_LENGTH.size :][:length].tobytes()
