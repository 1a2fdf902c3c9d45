"""Flight records that stay in the shared memory of their node, and their copy in the run directory.

A mapped file on a network file system is written back all the time, and a failed page fault kills its rank. This memory
has no name, so other users cannot read it and nothing is left behind. Any rank of the node can copy the records of all,
also of one that is stopped or was killed.
"""

from __future__ import annotations

import math
import os
import threading
import time
import zlib
from contextlib import suppress
from pathlib import Path

import numpy as np

from hpctrain.base.text import system_text
from hpctrain.base.whole_file import whole_file
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.flight_log import FILE_BYTES, encode_copy
from hpctrain.comm.flight_recorder import FlightRecorder

_LOCAL_FILE_SYSTEMS = ("ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "tmpfs", "overlay")
_LOOK_SECONDS = 5.0
_STILL_LOOKS = 3  # without a new record, after which the node may be stalled
_RECORDS_PER_SECOND = 16  # that a job copies while it makes progress, for `hpctrain watch`


def is_on_local_disk(folder: Path, mounts: Path = Path("/proc/self/mounts")) -> bool:
    """Whether the file system of a folder is known to belong to this node."""
    return file_system_of(folder, mounts) in _LOCAL_FILE_SYSTEMS


def file_system_of(folder: Path, mounts: Path = Path("/proc/self/mounts")) -> str:
    """The kind of a folder's file system, such as "ext4"; empty if it is unknown."""
    lines = [line.split(" ") for line in system_text(mounts).splitlines()]
    kinds, path = {Path(fields[1].replace(r"\040", " ")): fields[2] for fields in lines}, folder.resolve()
    return next((kinds[above] for above in (path, *path.parents) if above in kinds), "")


class NodeFlights:
    """Moves the recorder into the memory of its node. All ranks of `node` make it; raises SharedMemoryError."""

    def __init__(self, node: Communicator, recorder: FlightRecorder, path: Path) -> None:
        """`path`: of the copy."""
        segments = node.shared_memory(FILE_BYTES + 8, "flight records")
        self._records = [segment[:FILE_BYTES].data for segment in segments]
        self._copied = segments[0][FILE_BYTES:].view(np.int64)  # checksum of the last copy, by any rank
        recorder.record_in(self._records[node.rank])
        node.barrier()
        self._path, self._pid = path.absolute(), os.getpid()
        self._is_first, self._is_last = node.rank == 0, node.rank == node.size - 1
        # A supervisor follows the calls of rank 0.
        self._interval = recorder.size / _RECORDS_PER_SECOND if recorder.rank else 0.0
        self._due = 0.0 if self._is_first else math.inf
        self._seen = self._num_still = 0
        self._lock, self._closed = threading.Lock(), threading.Event()

    @property
    def is_closed(self) -> bool:
        """Whether its run is over."""
        return self._closed.is_set()

    def begin(self, stall_seconds: float) -> None:
        """The first rank copies now and then. It, or else the last, also does so before a stall is reported."""

        def run() -> None:
            while not self._closed.wait(min(_LOOK_SECONDS, stall_seconds / 8 or math.inf)):
                self.look(time.monotonic())

        if self._is_first or self._is_last:
            self.look(time.monotonic())
            threading.Thread(target=run, name="hpctrain flight copies", daemon=True).start()

    def look(self, now: float) -> None:
        """Copy if that is due."""
        before, self._seen = self._seen, self._checksum()
        self._num_still = self._num_still + 1 if self._seen == before else 0
        if now >= self._due:
            self._due = now + self._interval
            self.copy()
        elif self._num_still >= _STILL_LOOKS + (not self._is_first):
            self.copy()

    def copy(self) -> None:
        """Write the records of the node, unless their copy is up to date. Any rank, any thread."""
        with self._lock, suppress(OSError):  # a run goes on without
            if (checksum := self._checksum()) != self._copied[0]:
                with whole_file(self._path) as file:
                    file.write(encode_copy(self._records, time.time()))
                self._copied[0] = checksum

    def close(self) -> None:
        """The last copy. Any rank alone."""
        self._closed.set()
        if self._is_first and self._pid == os.getpid():
            self.copy()

    def _checksum(self) -> int:
        return hash(tuple(map(zlib.crc32, self._records)))
