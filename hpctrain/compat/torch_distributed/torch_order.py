"""The order of the collectives of a group: one after the other, in the same order on all ranks.

So they can share memory and messages. Collectives of different groups run concurrently.

Each rank first tries the collective that it started first. The barrier at the start of a collective detects ranks with
a different one, which is possible because callbacks of futures start collectives in threads, in any order. Then ranks
exchange the names of all collectives that they have started:

    rank 0   comes with 7,      and has started 7, 5>0:0 ──┐
    rank 1   comes with 5>0:0,  and has started 5>0:0 ─────┴──> 5>0:0 comes next: the first of rank 0 that all have

So no rank is blocked by a collective that another one cannot start yet.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from itertools import count
from typing import Any
from weakref import WeakSet

from hpctrain.collectives.agreement import DifferentCallsError, fingerprint
from hpctrain.comm.background import BackgroundTask, Condition
from hpctrain.comm.communicator import Steps
from hpctrain.compat.torch_distributed.torch_callbacks import started_by_callback
from hpctrain.compat.torch_distributed.torch_collectives import TensorCollectives

LEAVING = "leaving"
"""The name of the last collective: any other one that ranks call after it is an error."""

_SECONDS_TO_START = 1e-3  # interval between two attempts of ranks that have no collective in common


class CollectiveOrder:
    """The collectives of one group, by name."""

    def __init__(self, collectives: TensorCollectives) -> None:
        """`collectives` must not be used by others."""
        self._collectives = collectives
        self._numbers = count()  # threads may start collectives at the same time, as checkpoints in the background do
        self._others: WeakSet[Any] = WeakSet()  # other groups whose callbacks start collectives here
        self._tasks: dict[str, BackgroundTask[Any]] = {}  # in the order in which they were started
        self._agreed = ""  # the next collective, if ranks tried different ones
        self._lock = threading.Lock()  # protects the last two

    def next_name(self) -> str:
        """The name of the next collective to be started: the same on all ranks.

        Raises ValueError in callbacks of a second other group, whose names could not be distinguished from those of the
        first.
        """
        caller = started_by_callback()
        if caller is None:
            return str(next(self._numbers))
        if caller.group is self:
            return caller.next_name()
        self._others.add(caller.group)
        if len(self._others) > 1:
            raise ValueError(
                "callbacks of futures of two other process groups start collectives in this one: use a separate "
                "group for each, with torch.distributed.new_group()"
            )
        return f"other:{caller.next_name()}"

    def start(
        self, name: str, steps: Steps[Any], recorded: Callable[[], AbstractContextManager[object]]
    ) -> BackgroundTask[Any]:
        """A task for `steps`, which use those of `in_turn`; the caller passes it to a worker, or waits for it."""
        task = BackgroundTask(steps, recorded)
        with self._lock:
            self._tasks[name] = task
        return task

    def cancel(self) -> None:
        """End all immediately: their `wait` fails."""
        for task in list(self._tasks.values()):
            task.cancel()

    def in_turn(self, name: str, steps: Callable[[], Steps[Any]]) -> Steps[Any]:
        """The steps of a collective when its turn has come. They are repeated if another one goes first.

        Raises CommunicationError on all ranks if they have called different collectives, or if one of them leaves.
        """
        try:
            while True:
                if not self._has_come(name):
                    yield Condition(partial(self._has_come, name))
                self._collectives.under_way = int(name) if name.isdecimal() else fingerprint(name)
                try:
                    return (yield from steps())
                except DifferentCallsError as own:
                    yield from self._agree(name, str(own))
        finally:
            with self._lock:
                del self._tasks[name]
                if self._agreed == name:
                    self._agreed = ""

    def _has_come(self, name: str) -> bool:
        """A thread that waits for a turn runs earlier collectives meanwhile."""
        while True:
            with self._lock:
                current = self._agreed or next(iter(self._tasks))
            if current == name:
                return True
            task = self._tasks.get(current)
            if task is None or not task.advance():
                return False

    def _agree(self, name: str, call: str) -> Steps[None]:
        """Determine the next collective. All ranks, each with the name and description of the one it has tried."""
        while True:
            with self._lock:
                started = " ".join(self._tasks)
            texts = yield from self._collectives.all_gather_text(f"{name}\n{started}\n{call}")
            names, lists, calls = zip(*(text.split("\n", 2) for text in texts), strict=True)
            if name == LEAVING:
                return
            if len(set(names)) == 1 or LEAVING in names:
                raise DifferentCallsError.between(calls)
            of_ranks = [line.split() for line in lists]
            common = set(of_ranks[0]).intersection(*of_ranks) - {LEAVING}
            if common:
                self._agreed = next(candidate for candidate in of_ranks[0] if candidate in common)
                return
            if any(LEAVING in known for known in of_ranks):
                raise DifferentCallsError.between(calls)
            yield _pause()


def _pause() -> Condition:
    latest = time.perf_counter() + _SECONDS_TO_START
    return Condition(lambda: time.perf_counter() > latest)
