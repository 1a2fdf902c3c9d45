"""Which of the readers of a stream this process is, as a data set can ask for it: `stream_part`, RANK, worker info."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from hpctrain.run.batch_source import Replica

_REPLICA: ContextVar[Replica | None] = ContextVar("replica", default=None)


def stream_part() -> tuple[int, int]:
    """`(number, count)`: in `__iter__` of an IterableDataset, read `files[number::count]`.

    With `divided=True` it counts the workers of all replicas. Otherwise it is (0, 1), or what torch's DataLoader says.
    """
    replica, torch = _REPLICA.get() or Replica(0, 1), sys.modules.get("torch")
    info = torch.utils.data.get_worker_info() if torch else None
    worker, workers = (info.id, info.num_workers) if info else (0, 1)
    return replica.number + worker * replica.count, replica.count * workers


@contextmanager
def reading_as(replica: Replica) -> Iterator[None]:
    """Context in which `stream_part`, and RANK and WORLD_SIZE, which WebDataset reads, are those of this replica."""
    variables = os.environ._data  # type: ignore[attr-defined]  # not by setenv: other threads may be in getenv
    before = {name: variables.get(name) for name in (b"RANK", b"WORLD_SIZE")}
    variables.update({b"RANK": b"%d" % replica.number, b"WORLD_SIZE": b"%d" % replica.count})
    token = _REPLICA.set(replica)
    try:
        yield
    finally:
        _REPLICA.reset(token)
        for name, value in before.items():
            variables.pop(name, None)
            variables.update({} if value is None else {name: value})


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
