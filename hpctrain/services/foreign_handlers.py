"""`ForeignHandlers`: saves before the signal handler of another launcher runs, which may requeue the job and exit.

submitit warns with SIGUSR2, and its handler does both at once. So for the run that signal is a stop request, and the
handler is called when the run has ended. Any other handler of SIGUSR2 may be harmless: the run saves, calls it, and
stops only if it has raised.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Mapping
from types import FrameType
from typing import TYPE_CHECKING, Any

from hpctrain.resilience.stop_request import is_of_submitit
from hpctrain.run.service import Service

if TYPE_CHECKING:
    from hpctrain.run.reporters.reporter import EndedStep
    from hpctrain.run.run_state import RunState
    from hpctrain.run.saving.checkpoint_saver import Snapshots

# A preemption sends the warning together with SIGTERM. A later SIGTERM is the time limit, and SIGKILL follows.
_SECONDS_OF_ONE_WARNING = 10.0


class ForeignHandlers(Service):
    """It does not communicate, so ranks may differ in their handlers and signals."""

    def __init__(self, run: RunState, handlers: Mapping[signal.Signals, Any]) -> None:
        """`handlers`: those that were set before the run, by signal."""
        self._run, self._handlers, self._pid = run, handlers, os.getpid()
        self._has_stepped = False
        self._pending: signal.Signals | None = None
        self._warned_at, self._warned_step = 0.0, 0
        self._raised: BaseException | None = None
        self._replaced: dict[signal.Signals, Any] = {
            number: signal.signal(number, self._on_signal) for number in (*handlers, signal.SIGTERM)
        }

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGTERM:
            self._replaced[signal.SIGTERM](number, frame)
            if time.monotonic() > self._warned_at + _SECONDS_OF_ONE_WARNING:
                self._call_handler()
        elif os.getpid() != self._pid:  # a worker of a loader must not requeue the job
            return
        elif not self._has_stepped and number == signal.SIGUSR2:  # there is nothing to save, and it may take long
            self._handlers[signal.SIGUSR2](number, frame)
        elif self._pending is None:
            self._pending = signal.Signals(number)
            self._warned_at, self._warned_step = time.monotonic(), self._run.num_steps
            if is_of_submitit(self._handlers[self._pending]):
                self._run.stop_request.signal = self._pending
            else:
                self._run.wants_checkpoint = True

    def after_step(self, ended: EndedStep, snapshots: Callable[[], Snapshots]) -> None:
        """A save that was just ending may have taken the request for its own."""
        self._has_stepped = True
        if self._pending and not self._run.stop_request and ended.step == self._warned_step + 1:
            self._run.wants_checkpoint = True

    def on_published(self, step: int) -> None:
        """A run that stops first writes its summary."""
        if step >= self._warned_step and not self._run.stop_request:
            self._call_handler()

    def _call_handler(self) -> None:
        number, self._pending = self._pending, None
        if number is None or os.getpid() != self._pid:
            return
        try:
            self._handlers[number](number, None)
        except BaseException as raised:  # an exit of this rank alone would make the run fail
            self._raised = raised
            self._run.stop_request.signal = number

    def close(self) -> None:
        """Raises what the handler has raised, unless that would hide a failure."""
        for number, handler in self._replaced.items():
            if signal.getsignal(number) == self._on_signal:
                signal.signal(number, handler)
        if self._run.summary.get("status") != "failed":
            self._call_handler()
            if self._raised:
                raise self._raised
