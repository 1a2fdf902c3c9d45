"""Which of the readers of a stream this process is, as a data set can ask for it: `stream_part`, RANK, worker info."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from hpctrain.launch.environment import seen_as_rank
from hpctrain.run.loading.batch_source import Replica

_REPLICA: ContextVar[Replica | None] = ContextVar("replica", default=None)


def stream_part() -> tuple[int, int]:
    """Tell an IterableDataset which part of the data this process should read.

    Call it in `__iter__`. It does not communicate. With `run.loader(..., divided=True)`, each loader worker of each
    replica is one reader. With torch's own DataLoader, each worker of that loader is one reader. In all other cases,
    the result is (0, 1).

    Returns:
        The pair `(number, count)`: this process is reader `number` of `count`, and should read `files[number::count]`.

    Example:
        class Numbers(torch.utils.data.IterableDataset):
            def __iter__(self):
                number, count = hpctrain.stream_part()
                yield from range(32)[number::count]

        with hpctrain.Run("example") as run:
            for batch in run.loader(Numbers(), batch_size=16, divided=True):
                print(batch)
    """
    replica, torch = _REPLICA.get() or Replica(0, 1), sys.modules.get("torch")
    info = torch.utils.data.get_worker_info() if torch else None
    worker, workers = (info.id, info.num_workers) if info else (0, 1)
    return replica.number + worker * replica.count, replica.count * workers


@contextmanager
def reading_as(replica: Replica) -> Iterator[None]:
    """Context in which `stream_part`, and RANK and WORLD_SIZE, which WebDataset reads, are those of this replica."""
    token = _REPLICA.set(replica)
    try:
        with seen_as_rank(replica.number, replica.count):
            yield
    finally:
        _REPLICA.reset(token)


class WatchedWorkerInfo:
    """In place of torch's WorkerInfo: `asked` has the attributes that have been read."""

    def __init__(self, **values: Any) -> None:
        self.values = values
        self.asked: set[str] = set()

    def __getattr__(self, name: str) -> Any:
        if name not in vars(self).get("values", ()):
            raise AttributeError(name)
        self.asked.add(name)
        return self.values[name]
