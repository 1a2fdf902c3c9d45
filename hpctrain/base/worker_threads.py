"""Threads for work in libraries that release the interpreter lock, such as reading, decoding and copying."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from itertools import pairwise
from typing import TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")


class WorkerThreads:
    """They start with the first work, and end with this object. With fewer than two, the caller does the work."""

    def __init__(self, count: int) -> None:
        self.count = count
        self._pool = ThreadPoolExecutor(count, "hpctrain-worker") if count > 1 else None

    def map(self, work: Callable[[Item], Result], items: Iterable[Item]) -> Iterator[Result]:
        """Results and errors come in the order of the items. Each thread is at most one item ahead."""
        if self._pool is None:
            yield from map(work, items)
            return
        pending: deque[Future[Result]] = deque()
        try:
            for item in items:
                pending.append(self._pool.submit(work, item))
                if len(pending) > self.count:
                    yield pending.popleft().result()
            while pending:
                yield pending.popleft().result()
        finally:
            wait(pending)  # the caller may close the files that they read

    def divide(self, work: Callable[[slice], object], length: int, least: int = 1) -> None:
        """Call `work` with a slice of `range(length)` in each thread that gets at `least` so many."""
        count = min(self.count, length // max(least, 1))
        if count < 2:
            work(slice(0, length))
            return
        cuts = pairwise(length * part // count for part in range(count + 1))
        list(self.map(work, (slice(*cut) for cut in cuts)))


NO_WORKERS = WorkerThreads(0)
