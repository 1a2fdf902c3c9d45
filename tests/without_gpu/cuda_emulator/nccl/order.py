"""NCCL may deadlock unless two ranks launch their common operations in one order, also on different communicators."""

from __future__ import annotations

import secrets
import threading
from collections import defaultdict, deque
from itertools import count
from typing import NamedTuple

_PROCESS = secrets.token_hex(8)
_NUM_REMEMBERED = 512  # for each peer


class Launch(NamedTuple):
    """A call of NCCL, with its place among all calls of its process."""

    process: str
    number: int
    call: str


_numbers = count()
_lock = threading.Lock()
_matched: dict[str, deque[tuple[Launch, Launch]]] = defaultdict(lambda: deque(maxlen=_NUM_REMEMBERED))


def next_launch(call: str) -> Launch:
    return Launch(_PROCESS, next(_numbers), call)


def match(here: Launch, there: Launch) -> str:
    """Note that two launches are one operation. Returns the problem if the ranks have swapped it with another one."""
    with _lock:
        for other_here, other_there in _matched[there.process]:
            if (here.number - other_here.number) * (there.number - other_there.number) < 0:
                first, second = sorted([here, other_here])
                return f"order of launches: it launches {first.call} before {second.call}, but its peer after it"
        _matched[there.process].append((here, there))
    return ""
