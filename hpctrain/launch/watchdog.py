"""The watchdog of this process: it records calls, and notices ranks that wait too long or were killed."""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import tempfile
import threading
from collections.abc import Hashable
from functools import cache
from pathlib import Path

from hpctrain.comm.communicator import Communicator
from hpctrain.comm.flight_recorder import FlightRecorder
from hpctrain.errors import CommunicationError
from hpctrain.launch.environment import local_process, slurm_job_id
from hpctrain.launch.mpi_end import mpi_end
from hpctrain.resilience.fatal import end_for_lost_rank
from hpctrain.resilience.node_flights import NodeFlights
from hpctrain.resilience.peers import PeerWatch
from hpctrain.resilience.stall import StallWatch, Then

_LONGEST_TIMEOUT_SECONDS = 7 * 86400.0


class Watchdog:
    """Flight recorder, stall watch and peer watch of this process, rank `rank` of `size`.

    Attributes:
        recorder: the flight recorder.
    """

    def __init__(self, rank: int, size: int) -> None:
        self.recorder = FlightRecorder(rank, size)
        self._watch: StallWatch | None = None
        self._temporary: Path | None = None
        self._after_loss: Then | None = None
        self._flights: NodeFlights | None = None
        atexit.register(self._close_nccl, os.getpid())  # runs after the stall watch has seen all ranks end

    def watch_stalls(self, comm: Communicator, seconds: float, then: Then, log: Path | None = None) -> None:
        """From now on report calls that take longer than `seconds`, also to `log`; then call `then`.

        With 0 seconds, or more than a thread can wait, nothing is started. `comm` has all ranks. All ranks must
        call it, with the same `seconds`.
        """
        mpi_end().seconds = seconds
        if not 0 < seconds < threading.TIMEOUT_MAX:
            return
        timeout = max(self.recorder.device_timeout_seconds, 2 * seconds)
        self.recorder.device_timeout_seconds = min(timeout, _LONGEST_TIMEOUT_SECONDS)
        if self._watch is not None:
            self._watch.watch_for(seconds, then, log)
            return
        watch = self._watch = StallWatch(
            comm.split(0, comm.rank), self.recorder, _can_communicate, has_relays=local_process() is None
        )
        watch.watch_for(seconds, then, log)
        watch.begin()
        if local_process() is not None:  # a local rank that waited would delay the others
            atexit.register(watch.end)
            return
        atexit.register(lambda: watch.end_together(mpi_end().failure_code))
        if mpi := sys.modules.get("hpctrain.comm.mpi"):  # the script may call MPI.Finalize() itself
            mpi.BEFORE_FINALIZE.append(watch.end_together)

    def watch_peers(self, node: Communicator, then: Then) -> None:
        """From now on call `then`, in a thread, when the next rank of this node has been killed. All ranks of `node`.

        Local ranks need none: their launcher reports how each has ended.
        """
        is_first, self._after_loss = self._after_loss is None, then
        if local_process() is None and is_first:
            watch = PeerWatch(node, self.recorder.rank, self.recorder.size)
            watch.begin(lambda loss: _can_communicate() and (self._after_loss or then)(loss), self._copy_flights)

    def report_loss(self, loss: CommunicationError, comm: Communicator) -> None:
        """End all ranks as `watch_peers` would, for a lost rank that the communicator itself has noticed."""
        self._copy_flights()
        if self._after_loss is not None:
            self._after_loss(loss)
        end_for_lost_rank(loss, comm)

    def record_to_temporary_file(self) -> None:
        """Record to a temporary file, which is removed when the process ends normally."""
        if self.recorder.path is None:
            job = slurm_job_id() or os.getppid()
            name = f"hpctrain-{job}-rank-{self.recorder.rank:04d}-{os.getpid()}.flight"
            with contextlib.suppress(OSError):  # the recording is optional
                self.recorder.record_to(Path(tempfile.gettempdir()) / name, 0o600)
                self._temporary = self.recorder.path
                atexit.register(self._forget, os.getpid())

    def record_to(self, path: Path) -> None:
        """Record to a file that stays, in place of a temporary one. Raises OSError."""
        self.recorder.record_to(path)
        self._forget(os.getpid())

    def record_on_node(self, node: Communicator, copy: Path) -> NodeFlights:
        """The same in the memory of the node. All its ranks; raises SharedMemoryError."""
        self._flights = NodeFlights(node, self.recorder, copy)
        self._forget(os.getpid())
        return self._flights

    def _copy_flights(self) -> None:
        if self._flights and not self._flights.is_closed:
            self._flights.copy()

    def _close_nccl(self, pid: int) -> None:
        """In the same order on all ranks, because they wait for each other."""
        while pid == os.getpid() and self.recorder.device_queues:
            self.recorder.device_queues.pop().close()

    def _forget(self, pid: int) -> None:
        if pid == os.getpid() and self._temporary is not None:  # a forked process is not the one that records
            self._temporary.unlink(missing_ok=True)


@cache
def watchdog_of_process(rank: int, size: int, part: Hashable = None) -> Watchdog:
    """The watchdog of this process: joining again finds it here.

    `part` is the communicator of the world if the user has passed one: each has its own watchdog, because its ranks
    create theirs together.
    """
    return Watchdog(rank, size)


def _can_communicate() -> bool:
    """Whether another thread may send and receive: with MPI, between its start and its end."""
    mpi = sys.modules.get("hpctrain.comm.mpi")
    return mpi is None or not mpi.MPI.Is_initialized() or mpi.thread_level() == "multiple"
