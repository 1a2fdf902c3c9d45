"""`PlainStop`: decides when a script without a handler is ended after a stop request, and ends it."""

from __future__ import annotations

import ctypes
import signal
import time
from collections.abc import Sequence
from math import inf
from typing import NoReturn

from hpctrain.adopt.own_saves import OwnSaves
from hpctrain.adopt.script_processes import files_in_writing, signal_all, workers
from hpctrain.base.formatting import duration
from hpctrain.errors import Preempted
from hpctrain.launch.supervision import StopOrder, tell_failure
from hpctrain.launch.world import World
from hpctrain.resilience.peers import has_reported

_SECONDS_IF_UNKNOWN = 600.0  # that are left
_SECONDS_TO_REQUEUE = 30.0
_SECONDS_FOR_STEP = 2.0  # for which the end of a step is awaited, as the one moment that is surely not in a save
_SECONDS_FOR_SAVE = 30.0  # beyond the deadline, after which files that keep changing are no save
_SECONDS_FOR_SUPERVISOR = 5  # to end the ranks, without MPI's message on an abort


class PlainStop:
    """Rank 0 has one from the request on.

    Attributes:
        signal_name: of the request.
        waits: whether the script may go on until its next save.
    """

    def __init__(
        self, order: StopOrder, saves: OwnSaves, most_seconds: float | str, node_pids: Sequence[int] = ()
    ) -> None:
        """`most_seconds`: the setting checkpoint.own_save_seconds. `node_pids`: the ranks whose files it can see."""
        self._node_pids = node_pids
        self.signal_name = order.signal
        self._saves = saves
        self._asked_at = time.monotonic()
        if isinstance(most_seconds, str):
            most_seconds = (inf if order.deadline else _SECONDS_IF_UNKNOWN) if saves.series else 0.0
        self.waits = most_seconds > 0
        self._deadline = self._asked_at + most_seconds
        self.hurry(order)

    def hurry(self, order: StopOrder) -> None:
        """A later request may leave less time."""
        if order.deadline:
            left = order.deadline - time.time()
            self._deadline = min(self._deadline, time.monotonic() + left - min(_SECONDS_TO_REQUEUE, left / 4))

    def plan(self) -> str:
        """For the user; empty if the script does not wait."""
        if not self.waits:
            return ""
        left = duration(max(0.0, self._deadline - time.monotonic()))
        if self._is_save_too_late:
            wait = duration(self._saves.next_expected - time.monotonic())
            return f"the script's next save is expected in {wait}, but only {left} are left"
        return f"the script goes on until its next save, for at most {left}"

    @property
    def _is_save_too_late(self) -> bool:
        return self._saves.next_expected > self._deadline or time.monotonic() >= self._deadline

    @property
    def _is_wait_over(self) -> bool:
        return self._is_save_too_late or self._saves.have_all_saved_since(self._asked_at)

    def is_due_after_step(self, *, has_just_saved: bool) -> bool:
        """Other ranks, or a thread, may still be saving."""
        if not self.waits or time.monotonic() > self._deadline + _SECONDS_FOR_SAVE:
            return True
        return (has_just_saved or self._is_wait_over) and not self._saves.is_saving(has_steps=True)

    def is_due_between_steps(self, seconds_since_step: float) -> bool:
        """In a long evaluation, in the set-up, or in a script whose steps are not seen: then `seconds` are infinite."""
        if seconds_since_step < (_SECONDS_FOR_STEP if self.waits else inf) or not self._is_wait_over:
            return False
        if time.monotonic() > self._deadline + _SECONDS_IF_UNKNOWN:
            return True
        return not (self._saves.is_saving(has_steps=False) or files_in_writing([*workers(), *self._node_pids]))


def end_script(world: World, *, is_supervised: bool, is_running: bool) -> NoReturn:
    """End all ranks with the exit code of a stop. `is_running`: whether the script may begin a save at any moment."""
    pids = workers() if is_running else []
    deadline = time.monotonic() + _SECONDS_FOR_SAVE
    signal_all(pids, signal.SIGSTOP)
    while is_running and files_in_writing(pids) and time.monotonic() < deadline:
        signal_all(pids, signal.SIGCONT)
        time.sleep(0.02)
        signal_all(pids, signal.SIGSTOP)

    has_reported()
    tell_failure("stopped on request", Preempted.exit_code, is_rank_killed=True)
    signal_all(pids, signal.SIGKILL)
    if is_supervised:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # any would end the sleep
        ctypes.PyDLL(None).sleep(_SECONDS_FOR_SUPERVISOR)  # holds the interpreter lock, so that the script stands still
    world.comm.abort(Preempted.exit_code)
