"""Stall watch: detects ranks that wait for a missing rank, and reports which rank is missing.

A thread on each rank sends the status of the rank (`RankStatus`) to two listeners, the first and the last rank, eight
times in `seconds`. The first rank reports a stall; if it is silent or has ended, the last rank does. Since a thread
sends the messages, they also arrive from a rank that computes, loops or waits for its disk. A rank without messages is
stopped, dead, or in code that holds the interpreter lock.

    rank 0  <── status ──  ranks 1 ... p-1  ── status ──>  rank p-1       in large worlds by relays: `status_links.py`

A stall is reported at most 1/8 of `seconds` late. The cost is two messages of 2 kB in that time.

A rank that has been in the same call for some seconds, or has ended, sends its status at once. So ranks that can never
continue are noticed long before `seconds`: those in different collectives, and those that wait for one that has ended.

A rank also counts as waiting while its GPU waits for an operation of NCCL. An error of NCCL ends the job at once.
"""

from __future__ import annotations

import contextlib
import math
import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from hpctrain.base.printable import say
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.flight_recorder import FlightRecorder
from hpctrain.errors import CommunicationError, DeadlockError
from hpctrain.resilience.peers import has_reported
from hpctrain.resilience.rank_status import NUM_BYTES, RankStatus
from hpctrain.resilience.stall_report import RanksView, device_errors, headline, report, report_of_errors
from hpctrain.resilience.status_links import StatusLinks, blocks_of, bundle_bytes, ends_of, pack, unpack

BEATS = 8
"""Number of messages of a rank in the time after which a call is a stall."""

_LOOK_SECONDS = 1.0  # time between two looks at the newest call of this rank, and for urgent messages of others
_URGENT_LOOKS = 3  # number of looks at the same call after which the others are told
_DEADLOCK_SECONDS = 5.0  # time in a call that can never end until this is reported: the other ranks send their status
_ABORT_SECONDS = 1.0  # time in which a launcher ends the other ranks after one has aborted
_SECONDS_AFTER_FAILURE = 15.0  # for the others to end, after this rank has exited with an error

_SILENT = 3.5  # a rank without a message for this number of beats is silent

Then = Callable[[CommunicationError], object]


class StallWatch:
    """Watches the calls of all ranks. All ranks make it, begin it and end it."""

    def __init__(
        self,
        comm: Communicator,
        recorder: FlightRecorder,
        can_communicate: Callable[[], bool] = lambda: True,
        *,
        has_relays: bool = True,
    ) -> None:
        """`comm` has all ranks, and is used for nothing else; the thread ends when it may not communicate any more.

        Ranks that do not end together cannot have relays.
        """
        self._seconds = math.inf
        self._then: Then
        self._log: Path | None
        self._comm = comm
        self._recorder = recorder
        self._can_communicate = can_communicate
        self._pid = os.getpid()
        self._listeners = ends_of(range(comm.size))
        self._made = time.perf_counter()
        self._heard: dict[int, float] = {}  # time of the last message of each rank
        self._statuses: dict[int, RankStatus] = {}
        self._gone: set[int] = set()
        blocks = blocks_of(comm.size) if has_relays else [range(comm.size)]
        self._block = blocks[comm.rank // len(blocks[0])]
        is_relay, is_listener, has_blocks = comm.rank in ends_of(self._block), comm.rank in self._listeners, blocks[1:]
        self._in_block = StatusLinks(
            comm, 0, NUM_BYTES, ends_of(self._block), self._block if is_relay else (), self._gone
        )
        targets = self._listeners if has_blocks and is_relay else ()
        relays = ends_of(*blocks) if has_blocks and is_listener else ()
        self._of_blocks = StatusLinks(comm, 1, bundle_bytes(len(blocks[0])), targets, relays, self._gone)
        self._messages: dict[int, bytes] = {}  # the encoded statuses of the block
        self._has_news = False  # whether one of them has not been forwarded
        self._bundles: dict[int, tuple[float, bytes]] = {}  # of each relay the last, with its time
        self._reported: set[tuple[str, int, str, str] | tuple[int, int]] = set()  # the calls of the last report
        self._is_deadlock = False  # whether there seems to be one, which is not reported yet
        self._has_reported_errors = False
        self._ended = False
        self._failure: tuple[int, float] | None = None  # the exit code of this rank, and when it ends the others
        self._has_met = False  # whether `end_together` has been called: at the exit, and again in MPI_Finalize
        self._over = False
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._run, name="hpctrain stall watch", daemon=True)

    def watch_for(self, seconds: float, then: Then, log: Path | None = None) -> None:
        """From now on a call that takes this many seconds is a stall.

        It is reported on standard error and to the file `log`.

        After a report, `then` is called in the thread of the watch, on the rank that reports; with DeadlockError if
        ranks can never continue.
        """
        self._seconds, self._then, self._log = seconds, then, log
        self._wake.set()

    def begin(self) -> None:
        """Start watching, in a thread."""
        self._wake.clear()
        self._thread.start()

    def end_together(self, failure_code: int = 0) -> None:
        """End of the program: keep watching until all ranks have ended, then complete all messages. All ranks.

        Use it if ranks can only end together, as with MPI. With a `failure_code`, this rank ends the others if they do
        not end soon: they may wait for it in a call that the watch does not see, such as one of mpi4py.
        """
        if self._pid == os.getpid() and not self._has_met and self._can_communicate():
            self._ended = self._has_met = True
            if failure_code:
                self._failure = failure_code, time.perf_counter() + _SECONDS_AFTER_FAILURE
            self._wake.set()
            self._comm.idle_barrier()
            self._stop_thread()
            self._in_block.close()
            self._of_blocks.close()

    def end(self) -> None:
        """End of the program, without waiting for other ranks."""
        if self._pid == os.getpid():
            self._ended = True
            self._stop_thread()
            self._in_block.send(RankStatus.own(self._recorder, self._ended).encode())

    def beat(self, now: float, *, is_answer: bool = False) -> None:
        """Send the status of this rank, receive that of the others, and report a stall if there is one.

        In answer to an urgent message only news is sent: two ranks would answer each other for ever.
        """
        own = RankStatus.own(self._recorder, self._ended)
        message = self._messages[self._comm.rank] = own.encode()
        if not is_answer:
            self._in_block.send(message)
        was_awake = not self._is_silent(self._comm.rank, now)  # otherwise the last messages of others are old too
        self._statuses[self._comm.rank], self._heard[self._comm.rank] = own, now
        self._listen(now)
        is_urgent = any(self._statuses[rank].is_urgent for rank in self._messages)
        if self._of_blocks.targets and (self._has_news or not is_answer):
            self._has_news = False
            entries = ((rank, now - self._heard[rank], message) for rank, message in self._messages.items())
            self._of_blocks.send(pack(entries, is_urgent))
        self._is_deadlock = False
        # Reading the statuses of thousands of ranks takes time from training.
        is_calm = self._bundles and not is_urgent and not any(bundle[0] for _, bundle in self._bundles.values())
        if was_awake and self._is_reporter(now) and not is_calm:
            self._read_bundles()
            self._report_stalls(now)

    def _run(self) -> None:
        due, call, looks = time.perf_counter() + self._beat_seconds, 0, 0
        while not self._over and self._can_communicate():
            is_urgent = self._wake.wait(min(self._beat_seconds, _LOOK_SECONDS))
            self._wake.clear()
            if self._over:
                return
            if self._failure and time.perf_counter() > self._failure[1]:
                self._end_others(self._failure[0])
            awaited, error = self._recorder.on_device()
            is_urgent = is_urgent or bool(error)
            now, before, call = time.perf_counter(), call, awaited.index if awaited else self._recorder.open_call
            looks = looks + 1 if call and call == before else 0
            if is_urgent or now >= due or looks == _URGENT_LOOKS or self._is_deadlock:
                self.beat(now)
                due = now + self._beat_seconds
            elif self._listen(now):
                self.beat(now, is_answer=True)

    def _end_others(self, code: int) -> None:
        has_reported()
        with contextlib.suppress(OSError):
            say(
                f"hpctrain: rank {self._comm.rank} of {self._comm.size} has exited with code {code}, and other ranks "
                f"have not ended within {_SECONDS_AFTER_FAILURE:.0f} s, so the job ends",
                file=sys.stderr,
            )
        self._comm.abort(code)

    @property
    def _beat_seconds(self) -> float:
        return self._seconds / BEATS

    @property
    def _silent_seconds(self) -> float:
        return _SILENT * self._beat_seconds

    def _stop_thread(self) -> None:
        self._over = True
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join()

    def _listen(self, now: float) -> bool:
        """Receive all messages that have arrived; returns whether one of them is urgent."""
        is_urgent = False
        for rank, message in self._in_block.receive():
            self._messages[rank], self._statuses[rank], self._heard[rank] = message, RankStatus.decode(message), now
            self._has_news, is_urgent = True, is_urgent or self._statuses[rank].is_urgent
        for relay, bundle in self._of_blocks.receive():
            self._bundles[relay], self._heard[relay] = (now, bundle), now
            is_urgent = is_urgent or bool(bundle[0])
        return is_urgent

    def _read_bundles(self) -> None:
        """Take the newest status of each rank of the other blocks."""
        heard: dict[int, float] = {}
        for arrived, bundle in self._bundles.values():
            for rank, age, message in unpack(bundle):
                if rank not in self._block and arrived - age > heard.get(rank, -math.inf):
                    self._statuses[rank], heard[rank] = RankStatus.decode(message), arrived - age
        self._heard.update(heard)

    def _view(self, now: float) -> RanksView:
        ended = {rank for rank, status in self._statuses.items() if status.ended}
        ages = {rank: now - self._heard.get(rank, self._made) for rank in range(self._comm.size)}
        return RanksView(self._statuses, ages, self._gone | ended, self._silent_seconds)

    def _is_reporter(self, now: float) -> bool:
        """Whether this rank is the first listener that sends messages."""
        active = [rank for rank in self._listeners if rank not in self._gone and not self._is_silent(rank, now)]
        return active[:1] == [self._comm.rank]

    def _is_silent(self, rank: int, now: float) -> bool:
        return now - self._heard.get(rank, self._made) > self._silent_seconds

    def _report_stalls(self, now: float) -> None:
        """Report the calls that take too long, unless one of them was in the report before."""
        view = self._view(now)
        if errors := device_errors(view):
            if not self._has_reported_errors:
                self._has_reported_errors = True
                self._report(report_of_errors(view))
                self._then(DeadlockError(errors))
            return
        deadlock = view.deadlock()
        self._is_deadlock = deadlock is not None and deadlock[0].seconds < _DEADLOCK_SECONDS
        if self._is_deadlock:
            deadlock = None
        stalled = view.waiting() if deadlock else view.stalled(self._seconds)
        # A collective is the same on all its ranks, also on those that enter it after the report.
        calls = {call.collective if call.number else (rank, call.index) for rank, call, _ in stalled}
        if stalled and not calls & self._reported:
            self._reported = calls
            longest, why = deadlock or (stalled[0], "")
            if 0 in self._gone and not (0 in self._statuses and self._statuses[0].ended):
                time.sleep(_ABORT_SECONDS)  # it may have reported this and aborted: then this rank is ended meanwhile
            self._report(report(view, longest))
            words = headline(view, longest)
            self._then(DeadlockError(f"{words}. {why}") if why else CommunicationError(words))

    def _report(self, text: str) -> None:
        say(f"\n{text}", file=sys.stderr)
        if self._log is not None:
            with contextlib.suppress(OSError), self._log.open("a", encoding="utf-8") as file:
                say(f"{text}\n", file=file)
