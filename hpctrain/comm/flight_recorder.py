"""The flight recorder: the last operations of this rank, in memory that outlives its process.

It writes before and after every operation, so it must cost almost nothing: one `pack_into` and one store. With
`record_to` its memory is a mapped file, which the system keeps even if the process is killed. `python -m
hpctrain.flight` shows these files; the stall watch reads the recorder of its own process.
"""

from __future__ import annotations

import mmap
import os
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

from hpctrain.comm.device_queue import DeviceQueue
from hpctrain.comm.flight_log import (
    END_OFFSET,
    FILE_BYTES,
    HEADER,
    HEADER_BYTES,
    MAGIC,
    NUM_RECORDS,
    OPEN,
    RECORD,
    UNDER_WAY,
    FlightLog,
    Record,
    decode,
    decode_record,
    label,
)
from hpctrain.comm.traffic_counter import TrafficCounter

_LAST = NUM_RECORDS - 1  # a power of two less one: `index & _LAST` is the place in the ring
_perf_counter, _pack_into = time.perf_counter, RECORD.pack_into  # looked up once


class Call:
    """One operation, from `FlightRecorder.begin` until the end of its `with` block.

    There is one object for each place in the ring, and it is reused with this place: nothing is allocated during
    training.

    Attributes:
        index: running number of the current operation.
    """

    __slots__ = ("_ends", "_offset", "_place", "_start", "_traffic", "index")

    def __init__(self, place: int) -> None:
        self._offset = HEADER_BYTES + place * RECORD.size
        self._place = (self._offset + END_OFFSET) // 8
        self._ends: memoryview[float]
        self._start: float
        self._traffic: TrafficCounter
        self.index = 0

    def __enter__(self) -> Call:
        return self

    def end(self, _kind: object = None, _error: object = None, _traceback: object = None) -> None:
        """End the operation, as at the end of the block. With `*args`, Python would take longer to call it."""
        start, end, traffic = self._start, _perf_counter(), self._traffic
        self._ends[self._place] = end
        traffic.seconds += end - start
        if traffic.on_timed is not None:
            traffic.on_timed(start, end - start)

    __exit__ = end

    def go_on(self) -> None:
        """The operation continues after the block, because it has only been started. `finish` must follow."""
        self._ends[self._place] = UNDER_WAY

    def finish(self, index: int) -> None:
        """Operation number `index` is complete; has no effect if its record was overwritten."""
        if index == self.index:
            self._ends[self._place] = _perf_counter()


class FlightRecorder:
    """Records the operations of this process, for all its groups.

    Attributes:
        rank, size: of this process among all ranks of the job.
        path: the file that it writes to, if any.
        delayed_until: the time, see `now`, until which this rank may have to wait for its data.
        failure: an exception that this rank had in a pass, until it has met the other ranks of that pass again.
        counters: for each open group, by its label, a function for the number of collectives that this rank has begun.
        divides_model: whether this rank computes passes of a user's loop together with others.
        device_queues: of the open communicators of NCCL, oldest first.
        device_timeout_seconds: after which torch gives up an operation of those that are opened from now on.
    """

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size
        self.path: Path | None = None
        self.delayed_until = 0.0
        self.failure = ""
        self.counters: dict[str, Callable[[], int]] = {}
        self.divides_model = False
        self.device_queues: list[DeviceQueue] = []
        self.device_timeout_seconds = 1800.0
        self._groups: Counter[tuple[int, ...]] = Counter()
        self._count = 0
        self._calls = [Call(place) for place in range(NUM_RECORDS)]
        self._memory: bytearray | mmap.mmap | memoryview
        self._use(bytearray(FILE_BYTES))
        self._clock = time.time() - _perf_counter()
        host = socket.gethostname().encode()[:63]
        HEADER.pack_into(self._memory, 0, MAGIC, rank, size, os.getpid(), self._clock, host)

    def begin(self, number: int, num_bytes: int, peer: int, words: bytes, traffic: TrafficCounter) -> Call:
        """Record the start of an operation; the record exists when this returns. Use the result as a context.

        `words` are the result of `flight_log.words_of`; the seconds of the block are added to `traffic`.
        """
        index = self._count = self._count + 1
        call = self._calls[index & _LAST]
        call.index = index
        call._traffic = traffic
        call._start = start = _perf_counter()
        _pack_into(self._memory, call._offset, index, number, num_bytes, peer, start, OPEN, words)
        return call

    def record_of(self, call: Call) -> bytes:
        """A copy of the record of a recent call."""
        return bytes(self._memory[call._offset : call._offset + RECORD.size])

    def repeat(self, record: bytes, traffic: TrafficCounter) -> Call:
        """`begin` for another part of the operation of this record."""
        _, number, num_bytes, peer, _, _, words = RECORD.unpack(record)
        return self.begin(number, num_bytes, peer, words, traffic)

    def on_device(self) -> tuple[Record | None, str]:
        """The oldest operation that the GPU waits for, and an error of NCCL, if there is one. Any thread."""
        looks = [queue.look() for queue in list(self.device_queues)]
        records = [replace(decode_record(record, self._clock), ended=OPEN) for record, _ in looks if record]
        error = next((error for _, error in looks if error), "")
        return min(records, key=lambda record: record.index, default=None), error

    @property
    def open_call(self) -> int:
        """The index of the newest operation if this rank is inside it, else 0."""
        newest = self._calls[self._count & _LAST]
        return self._count if self._count and newest._ends[newest._place] == OPEN else 0

    def label(self, members: Iterable[int]) -> str:
        """A name for a group of these ranks of the world: the same on all of them if all create the same groups."""
        ranks = tuple(sorted(members))
        self._groups[ranks] += 1
        return label(ranks, self._groups[ranks])

    def num_calls(self, most: int) -> dict[str, int]:
        """The `counters` of the first group and the newest ones, if this rank `divides_model`. Any thread."""
        counters = [*self.counters.items()] if self.divides_model else []
        return {label: count() for label, count in (*counters[:2], *counters[2:][2 - most :])}

    def now(self) -> float:
        """Seconds since 1970 by the clock of the records, which never jumps while the process runs."""
        return self._clock + _perf_counter()

    def expect_delay(self, seconds: float) -> None:
        """This rank may wait so long for its data: ranks that wait for it meanwhile do not stall. Any thread."""
        self.delayed_until = self.now() + seconds

    def log(self) -> FlightLog:
        """The current log."""
        return decode(bytes(self._memory))

    def record_to(self, path: Path, mode: int = 0o666) -> None:
        """From now on write to this file, which is replaced and begins with the existing records.

        Raises OSError if it cannot be created; then nothing changes.
        """
        path.unlink(missing_ok=True)
        with open(path, "xb+", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            # allocates disk space: without it, a full disk would kill the process at a write to a mapped page
            file.write(self._memory)
            file.flush()
            mapped = mmap.mmap(file.fileno(), FILE_BYTES)
        self._use(mapped)
        self.path = path

    def record_in(self, memory: memoryview) -> None:
        """From now on write to these `FILE_BYTES` bytes, which begin with the existing records."""
        memory[:] = bytes(self._memory)
        self._use(memory)
        self.path = None

    def _use(self, memory: bytearray | mmap.mmap | memoryview) -> None:
        self._memory = memory
        ends = memoryview(memory).cast("d")
        for call in self._calls:
            call._ends = ends
