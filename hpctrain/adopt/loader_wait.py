"""Times how long an unchanged script waits for torch's DataLoader."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import wraps
from typing import Any

from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.torch_support import internals, patches


def time_loaders(timer: StepTimer) -> None:
    """From now on, starting a pass and fetching a batch count as "data", if the training thread does them."""
    thread = threading.current_thread()
    is_inside = False  # a data set may have a loader of its own

    def timed(method: Callable[[Any], Any]) -> Callable[[Any], Any]:
        @wraps(method)
        def call(loader: Any) -> Any:
            nonlocal is_inside
            if is_inside or threading.current_thread() is not thread:
                return method(loader)
            is_inside = True
            try:
                with timer.section("data"):
                    return method(loader)
            finally:
                is_inside = False

        return call

    if internals.has("loader_next"):
        patches.replace(patches.LOADER_WAIT, timed, timed)
