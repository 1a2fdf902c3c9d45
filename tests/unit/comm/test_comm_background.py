"""Tasks go on in the background, side by side, and by whoever waits for them."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace
from typing import cast

import numpy as np
import pytest

from hpctrain.collectives.messages import receive_labelled
from hpctrain.comm import background
from hpctrain.comm.background import BackgroundTask, BackgroundWorker, Channel, Condition, Expected
from hpctrain.comm.communicator import Communicator, Steps
from hpctrain.comm.solo import Solo
from hpctrain.errors import CommunicationError

SECONDS = 30  # only what hangs takes so long


@pytest.fixture
def worker() -> Iterator[BackgroundWorker]:
    made = BackgroundWorker()
    yield made
    made.close()


def until(*events: threading.Event, value: int = 0) -> Steps[int]:
    """Waits for one event after the other."""
    for event in events:
        yield Condition(event.is_set)
    return value


def threads() -> int:
    return sum("background" in thread.name for thread in threading.enumerate())


def test_tasks_go_on_side_by_side_without_anybody_waiting(worker: BackgroundWorker) -> None:
    first, second, ended = threading.Event(), threading.Event(), threading.Event()

    def last() -> Steps[None]:
        yield from until(second)
        ended.set()

    blocked, free = worker.start(until(first, value=3)), worker.start(last())
    second.set()
    assert ended.wait(SECONDS)
    assert not blocked.test()
    first.set()
    assert (blocked.wait(), blocked.wait(), free.wait()) == (3, 3, None)


def test_who_waits_takes_the_steps_itself() -> None:
    """No worker knows of this task."""
    done = threading.Event()
    threading.Timer(0.05, done.set).start()
    assert BackgroundTask(until(done, value=7)).wait() == 7


def test_a_message_that_may_come_much_later_is_polled_rarely(worker: BackgroundWorker) -> None:
    """Polls take time from a rank that computes."""
    polls, start = [], time.perf_counter()
    unsent = Condition(lambda: bool(polls.append(time.perf_counter())))  # type: ignore[func-returns-value]
    comm, array = cast(Communicator, SimpleNamespace(irecv=lambda *_, **__: unsent)), np.zeros(3)
    worker.start(receive_labelled(comm, array, array, 0, 0, deque()))
    time.sleep(0.2)
    assert 1 <= len(polls) <= 2 + (time.perf_counter() - start) / background._SECONDS_BETWEEN_RARE_POLLS


def test_other_tasks_do_not_wait_for_rare_polls(worker: BackgroundWorker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "_SECONDS_BETWEEN_RARE_POLLS", 100 * SECONDS)
    is_awaited, ended = threading.Event(), threading.Event()

    def expects() -> Steps[None]:
        yield Expected(Condition(lambda: bool(is_awaited.set())))  # type: ignore[func-returns-value]

    def ends() -> Steps[None]:
        yield Condition(lambda: True)
        ended.set()

    worker.start(expects())
    assert is_awaited.wait(SECONDS)
    worker.start(ends())
    assert ended.wait(SECONDS)


def test_a_failure_is_raised_by_each_wait_and_leaves_other_tasks_alone(worker: BackgroundWorker) -> None:
    def fails() -> Steps[None]:
        yield Condition(lambda: True)
        raise ValueError("lost")

    done = threading.Event()
    other, failed = worker.start(until(done, value=1)), worker.start(fails())
    for _ in range(2):
        with pytest.raises(ValueError, match="lost"):
            failed.wait()
    done.set()
    assert other.wait() == 1


def test_only_a_wait_that_takes_time_is_recorded(worker: BackgroundWorker) -> None:
    waits: list[str] = []

    @contextmanager
    def recorded() -> Iterator[None]:
        waits.append("begun")
        yield
        waits.append("ended")

    done = threading.Event()
    done.set()
    ready = worker.start(until(done), recorded)
    while not ready.test():
        time.sleep(0.001)
    ready.wait()
    assert waits == []
    threading.Timer(0.05, (late := threading.Event()).set).start()
    worker.start(until(late), recorded).wait()
    assert waits == ["begun", "ended"]


def test_one_thread_for_all_tasks_that_close_ends(worker: BackgroundWorker) -> None:
    before = threads()
    for _ in range(2):
        done = threading.Event()
        tasks = [worker.start(until(done)) for _ in range(5)]
        assert threads() == before + 1
        threading.Timer(0.05, done.set).start()
        worker.close()
        assert all(task.has_ended for task in tasks)
        assert threads() == before


def test_close_drops_a_task_that_does_not_move(worker: BackgroundWorker) -> None:
    cleaned = threading.Event()

    def waits_for_ever() -> Steps[None]:
        try:
            yield Condition(lambda: False)
        finally:
            cleaned.set()

    task = worker.start(waits_for_ever())
    worker.close()
    assert cleaned.is_set()
    with pytest.raises(CommunicationError, match="closed while some of it was in progress"):
        task.wait()


def test_channels_do_not_hear_each_other() -> None:
    world, received = Solo(), np.empty(1)
    one, other = Channel(world, 0), Channel(world, 1)
    one.send(np.array([1.0]), 0, tag=3)
    other.send(np.array([2.0]), 0, tag=3)
    other.recv(received, 0, tag=3)
    assert received == 2
    one.recv(received, 0, tag=3)
    assert received == 1


def test_a_script_that_forgets_a_task_ends() -> None:
    forgotten = (
        "import hpctrain, time\n"
        "from hpctrain.comm.background import Condition\n"
        "def steps():\n"
        "    yield Condition(lambda: False)\n"
        "hpctrain.init().run_in_background('nothing', steps())\n"
        "print('end of the script')"
    )
    done = subprocess.run([sys.executable, "-c", forgotten], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (0, "end of the script\n", "")


def test_steps_get_what_their_transfer_raises() -> None:
    """They can clean up, and tell who waits otherwise than by the task."""

    def fail() -> bool:
        raise CommunicationError("rank 1 has ended")

    def steps() -> Steps[str]:
        try:
            yield Condition(fail)
        except CommunicationError as failure:
            return f"seen: {failure}"
        return ""

    assert BackgroundTask(steps()).wait() == "seen: rank 1 has ended"


@pytest.mark.parametrize("level", ["serialized", "funneled"])
def test_without_threads_any_wait_runs_the_tasks(
    worker: BackgroundWorker, monkeypatch: pytest.MonkeyPatch, level: str
) -> None:
    monkeypatch.setitem(sys.modules, "hpctrain.comm.mpi", SimpleNamespace(thread_level=lambda: level))
    ran_in: list[threading.Thread] = []

    def first() -> Steps[None]:
        yield Condition(lambda: True)
        ran_in.append(threading.current_thread())

    def second() -> Steps[None]:
        yield Condition(lambda: bool(ran_in))

    worker.start(first())
    worker.start(second()).wait(60)
    assert ran_in == [threading.current_thread()]


def test_at_the_level_funneled_other_threads_are_refused(
    worker: BackgroundWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "hpctrain.comm.mpi", SimpleNamespace(thread_level=lambda: "funneled"))
    with (
        ThreadPoolExecutor() as other,
        pytest.raises(CommunicationError, match='level is "funneled": use "serialized"'),
    ):
        other.submit(worker.start, until()).result()
