"""A lock over the ranks of a process set, for queueing operations on their GPUs.

Each set negotiates by itself. But NCCL may deadlock if two ranks call two communicators in different orders, or if two
threads call it at once. So a set queues only while it has the lock on all its ranks. Until then it yields to sets with
a lower number, so that one of them always gets it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from itertools import count

from hpctrain.comm.background import Condition
from hpctrain.comm.communicator import Steps


class DeviceLock:
    """The part of the lock in one process."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._waiting: set[int] = set()
        self._holder: int | None = None

    def run(self, number: int, all_gather: Callable[[str], Steps[list[str]]], queue: Callable[[], None]) -> Steps[None]:
        """Call `queue` on all ranks of the set with this number at the same time: it may block until they meet."""
        try:
            while "no" in (yield from all_gather("yes" if self._try(number) else "no")):
                yield _next_poll()  # the all-gather of a single rank does not yield to the set that goes first
            queue()
        finally:
            with self._mutex:
                self._waiting.discard(number)
                if self._holder == number:
                    self._holder = None

    def _try(self, number: int) -> bool:
        with self._mutex:
            self._waiting.add(number)
            if self._holder in (None, number):
                self._holder = number if number == min(self._waiting) else None
            return self._holder == number


def _next_poll() -> Condition:
    """Is not fulfilled at its first poll, so that the thread turns to its other tasks."""
    polls = count()
    return Condition(lambda: next(polls) > 0)


DEVICE_LOCK = DeviceLock()
"""The lock of this process."""
