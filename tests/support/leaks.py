"""What a process holds, for tests that create something again and again."""

from __future__ import annotations

import gc
import os
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from hpctrain.parallel import registry

_WORKER = "thread: hpctrain background communication"


def check_nothing_is_left(once: Callable[[], object], collect: bool = False) -> None:
    """After its first call, further calls of `once` add no file, shared memory, thread or distributed model.

    With `collect` only what outlives a garbage collection counts. What earlier tests have left may end meanwhile.
    """
    once()
    before = _held(collect)
    before[_WORKER] = max(1, before[_WORKER])  # it ends when it is idle, and starts again
    for _ in range(10):
        once()
    added = _held(collect) - before
    assert not added, f"10 calls have left {dict(added)}"


def _held(collect: bool) -> Counter[str]:
    if collect:
        gc.collect()
    held = Counter(f"thread: {thread.name}" for thread in threading.enumerate())
    held["files"] = len(os.listdir("/proc/self/fd"))
    held["mappings"] = Path("/proc/self/maps").read_text().count("hpctrain")
    held["models"] = len(registry._MODELS)
    return held
