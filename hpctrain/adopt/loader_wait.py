"""Times how long an unchanged script waits for torch's DataLoader, whose passes also show its epochs."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from math import ceil
from typing import Any

from hpctrain.run.timing.step_timer import StepTimer
from hpctrain.torch_support import internals, patches


class LoaderEpochs:
    """A step begins an epoch if the last batch before it is from a pass that began after the previous step.

    Attributes:
        epoch: that of the last step, from 0.
        steps_per_epoch: by the length of the loader; 0 if it has none.
    """

    def __init__(self) -> None:
        self.epoch = self.steps_per_epoch = 0
        # Passes are known by their ids, because a reference would keep their workers alive.
        self._new_passes: set[int] = set()
        self._last_pass = self._length = self._num_batches = 0

    def on_pass(self, _: Any, batches: Any) -> None:
        """A loader has returned this iterator."""
        self._new_passes.add(id(batches))

    def on_batch(self, batches: Any, _: Any) -> None:
        """This iterator has returned a batch."""
        if not sys.modules["torch"].is_grad_enabled():  # it is for a validation
            return
        if id(batches) != self._last_pass:
            self._last_pass = id(batches)
            self._length = self._num_batches = 0
            if not self.steps_per_epoch:
                with suppress(Exception):  # it runs the script's code, and a stream has no length
                    self._length = len(batches)
        self._num_batches += 1

    def end_step(self) -> None:
        """Update the attributes."""
        if self._num_batches:
            self.epoch += self._last_pass in self._new_passes
            self.steps_per_epoch = self.steps_per_epoch or ceil(self._length / self._num_batches)
        self._new_passes.clear()
        self._num_batches = 0


def time_loaders(timer: StepTimer, epochs: LoaderEpochs) -> None:
    """From now on, starting a pass and fetching a batch count as "data", if the training thread does them."""
    thread = threading.current_thread()
    is_inside = False  # a data set may have a loader of its own

    def timed(observe: Callable[[Any, Any], None], method: Callable[[Any], Any]) -> Callable[[Any], Any]:
        @wraps(method)
        def call(loader: Any) -> Any:
            nonlocal is_inside
            if is_inside or threading.current_thread() is not thread:
                return method(loader)
            is_inside = True
            try:
                with timer.section("data"):
                    returned = method(loader)
            finally:
                is_inside = False
            observe(loader, returned)
            return returned

        return call

    if internals.has("loader_next"):
        patches.replace(patches.LOADER_WAIT, partial(timed, epochs.on_pass), partial(timed, epochs.on_batch))
