"""Background communication: tasks that run in a worker thread while the main thread computes.

    main thread      start(steps) ───────────── computes ───────────── wait()
    worker thread    task 1:  send, receive ── add ── send ── receive ── ...        side by side
                     task 2:  receive ── copy ── send ── ...

A task is an algorithm written as a generator that yields each transfer it waits for (`Steps`). One thread runs all
tasks of the process: it polls these transfers, continues a task when its transfer is complete, and sleeps when none is.

- A task never blocks, so no task can delay another one, on this rank or through other ranks.
- Each owner of tasks has its own messages, a `Channel`. All ranks create their channels in the same order.
- An exception in a task is raised by the `wait` of this task only.
- A thread that waits for a task takes it over from the worker, so the sleep of the worker does not delay the result.
- If MPI does not allow several threads, there is no worker thread: tasks continue whenever this rank waits.

`docs/architecture.md` explains why there is one thread.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from math import inf
from typing import Any, Generic, TypeVar

from hpctrain.comm.backoff import WHILE_WAITING, Backoff, work_while_waiting
from hpctrain.comm.communicator import Buffer, Communicator, Request, Steps
from hpctrain.comm.traffic_counter import MeteredCommunicator, TrafficCounter
from hpctrain.errors import CommunicationError

T = TypeVar("T")

HOW_TO_GET_THREADS = (
    'request "multiple" (comm.thread_level, init(thread_level=), MPI4PY_RC_THREAD_LEVEL) before anything else starts '
    "MPI; Cray MPICH may also need MPICH_MAX_THREAD_SAFETY=multiple"
)

_TAGS_OF_A_CHANNEL = 32

# seconds: in this time 60 KB arrive at 1 Gbit/s, which fit into the system's buffers; MPI needs polling
_LONGEST_SLEEP = 5e-4
_SECONDS_BETWEEN_RARE_POLLS = 0.02  # a poll takes 0.1 ms from a rank that computes on one core
_SECONDS_TO_YIELD = 1e-4  # for a thread that waits for a task, as in `mpi.py`
_SECONDS_IDLE = 1.0  # time after which a thread without tasks ends
_SECONDS_AT_CLOSE = 1.0  # time after which a task without progress is cancelled

_CANCELLED: list[Request | None] = []
"""Transfers that tasks were waiting for. MPI may still write to their buffers, so these are never freed."""


def _backoff(seconds_to_yield: float = 0.0) -> Backoff:
    """For conditions that may be noticed with some delay."""
    return Backoff(seconds_to_yield, _LONGEST_SLEEP)


class Condition:
    """Implements `Request` for something that other ranks do, with or without a message."""

    def __init__(self, test: Callable[[], bool]) -> None:
        """`test` returns whether it is fulfilled."""
        self.test = test

    def wait(self) -> None:
        """Poll, and sleep between two polls."""
        _backoff().until(self.test)


class Expected:
    """Implements `Request` by another one, for a message that its sender may send much later.

    The thread that needs the message polls by itself. So the worker polls it rarely, to take little time from the
    computation; a long message, which MPI announces first, may start that much later.
    """

    def __init__(self, request: Request) -> None:
        self.wait = request.wait
        self.test = request.test


def num_channels(comm: Communicator) -> int:
    """How many channels it has tags for: at least 1023, and millions with most MPI libraries."""
    return (comm.largest_tag + 1) // _TAGS_OF_A_CHANNEL


class Channel(MeteredCommunicator):
    """Implements `Communicator` by another one, for messages only. A channel receives only what was sent on it."""

    def __init__(self, comm: Communicator, number: int) -> None:
        """Ranks must number their channels in the same way, from 0 to `num_channels(comm)` - 1."""
        super().__init__(comm, TrafficCounter())  # `comm` counts messages itself
        self.native = None
        self._first_tag = number * _TAGS_OF_A_CHANNEL

    def send(self, buffer: Buffer, dest: int, tag: int = 0) -> None:
        """Send on this channel."""
        super().send(buffer, dest, self._first_tag + tag)

    def recv(self, buffer: Buffer, source: int, tag: int = 0) -> None:
        """Receive on this channel."""
        super().recv(buffer, source, self._first_tag + tag)

    def isend(self, buffer: Buffer, dest: int, tag: int = 0) -> Request:
        """Start to send on this channel."""
        return super().isend(buffer, dest, self._first_tag + tag)

    def irecv(self, buffer: Buffer, source: int, tag: int = 0, at_least: int | None = None) -> Request:
        """Start to receive on this channel."""
        return super().irecv(buffer, source, self._first_tag + tag, at_least)


class BackgroundTask(Generic[T]):
    """Implements `Request`: a generator that is run by the worker, or by the thread that waits for it."""

    def __init__(
        self,
        steps: Steps[T],
        recorded: Callable[[], AbstractContextManager[object]] = nullcontext,
        poll_seconds: float = 0.0,
    ) -> None:
        """`recorded()` is a context for the time in which a thread waits.

        With `poll_seconds` the worker may sleep this long between two polls, even if a transfer has only just begun.
        """
        self._steps = steps
        self._poll_seconds = poll_seconds
        self._recorded = recorded
        self._awaited: Request | None = None
        self._lock = threading.Lock()  # held by the thread that runs a step
        self._result: T
        self._failure: BaseException | None = None
        self.has_ended = False

    @property
    def poll_seconds(self) -> float:
        """How long the worker may sleep before it polls the next transfer; 0: as `Backoff` says."""
        return _SECONDS_BETWEEN_RARE_POLLS if isinstance(self._awaited, Expected) else self._poll_seconds

    def advance(self) -> bool:
        """Run the next step, if its transfer is complete and no other thread runs the task; returns whether it did."""
        if not self._lock.acquire(blocking=False):
            return False
        try:
            return self._step()
        finally:
            self._lock.release()

    def test(self) -> bool:
        """Run the steps that need no waiting; returns whether `wait` would return immediately."""
        while self.advance():
            pass
        work_while_waiting()  # other ranks may wait for another task first
        return self.has_ended

    def wait(self, seconds: float = inf) -> T:
        """Return the value of the steps, or raise their exception; further calls do the same.

        Raises TimeoutError after this number of seconds; the task continues.
        """
        if not self.has_ended:
            latest = time.perf_counter() + seconds
            with self._recorded(), self._lock:  # the worker does not run this task meanwhile
                backoff = Backoff(_SECONDS_TO_YIELD, _LONGEST_SLEEP)
                while not self.has_ended:
                    if self._step():
                        backoff.reset()
                    elif backoff.sleeps and time.perf_counter() > latest:
                        raise TimeoutError
                    else:
                        backoff.pause()
        if self._failure is not None:
            raise self._failure
        return self._result

    def _step(self) -> bool:
        """With the lock held."""
        try:
            if self.has_ended:
                return False
            try:
                if self._awaited is not None and not self._awaited.test():
                    return False
            except Exception as failure:  # raised inside the steps, as if by `wait`
                self._awaited = None
                self._awaited = self._steps.throw(failure)
                return True
            self._awaited = None  # and its buffer
            self._awaited = next(self._steps)
        except StopIteration as end:
            self._result = end.value
            self.has_ended = True
        except BaseException as failure:  # raised by `wait`
            self._failure = failure
            self.has_ended = True
        return True

    def cancel(self) -> None:
        """Run no further steps; `wait` raises CommunicationError."""
        with self._lock:
            if not self.has_ended:
                _CANCELLED.append(self._awaited)
                self._steps.close()
                self._failure = CommunicationError("communication was closed while some of it was in progress")
                self.has_ended = True


def limited_thread_level() -> str:
    """MPI's thread level, if MPI runs and threads may not call it at the same time; else empty."""
    mpi = sys.modules.get("hpctrain.comm.mpi")
    level = "" if mpi is None else str(mpi.thread_level())
    return "" if level == "multiple" else level


def _run_while_waiting(task: BackgroundTask[Any], level: str) -> None:
    """Let the waits of this process run a task. Raises CommunicationError if this thread must not call MPI at all."""
    if level != "serialized" and threading.current_thread() is not threading.main_thread():
        raise CommunicationError(
            f'a thread other than the main one communicates, but MPI\'s thread level is "{level}": use '
            f'"serialized", or {HOW_TO_GET_THREADS}'
        )

    def work() -> bool:
        advanced = task.advance()
        if task.has_ended and work in WHILE_WAITING:
            WHILE_WAITING.remove(work)
        return advanced

    WHILE_WAITING.append(work)


class BackgroundWorker:
    """The thread that runs the tasks. It ends one second after the last task.

    Attributes:
        process: its process id: a forked process has no such thread, and must not call MPI.
    """

    def __init__(self, seconds_to_yield: float = 0.0) -> None:
        """If no task can continue, the thread yields its core for this long before it sleeps."""
        self.process = os.getpid()
        self._seconds_to_yield = seconds_to_yield
        self._changed = threading.Condition()
        self._new: list[BackgroundTask[Any]] = []  # tasks that the thread has not seen yet
        self._thread: threading.Thread | None = None
        self._closes = False

    def start(
        self, steps: Steps[T], recorded: Callable[[], AbstractContextManager[object]] = nullcontext
    ) -> BackgroundTask[T]:
        """Run an algorithm in the background. See `BackgroundTask`."""
        task = BackgroundTask(steps, recorded)
        self.add(task)
        return task

    def add(self, task: BackgroundTask[Any]) -> None:
        """Also run this task."""
        if self._thread is None and (level := limited_thread_level()):
            _run_while_waiting(task, level)
            return
        with self._changed:
            self._new.append(task)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="hpctrain background communication", daemon=True)
                self._thread.start()
            self._changed.notify()

    def close(self) -> None:
        """Wait until all tasks and the thread have ended. Tasks without progress for a second are cancelled."""
        with self._changed:
            self._closes = True
            thread = self._thread
            self._changed.notify()
        if thread is not None:
            thread.join()
        self._closes = False

    def _run(self) -> None:
        tasks: list[BackgroundTask[Any]] = []
        backoff, moved = _backoff(self._seconds_to_yield), time.perf_counter()
        while self._has_work(tasks):
            advanced = any([task.advance() for task in tasks])  # noqa: C419 - all of them, not up to the first
            if advanced or not self._closes:
                moved = time.perf_counter()
            if advanced:
                backoff.reset()
            elif time.perf_counter() > moved + _SECONDS_AT_CLOSE:
                for task in tasks:
                    task.cancel()
            elif (seconds := min(task.poll_seconds for task in tasks)) and not self._closes:
                with self._changed:
                    self._changed.wait_for(lambda: self._new or self._closes, seconds)
            else:
                backoff.pause()
            tasks = [task for task in tasks if not task.has_ended]

    def _has_work(self, tasks: list[BackgroundTask[Any]]) -> bool:
        """Add new tasks to these. If there are none, wait a second for some; then the thread ends."""
        with self._changed:
            if not tasks:
                self._changed.wait_for(lambda: self._new or self._closes, _SECONDS_IDLE)
            tasks += self._new
            self._new.clear()
            if not tasks:
                self._thread = None
            return bool(tasks)
