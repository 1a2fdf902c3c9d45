"""Brings a supervisor's stop request to a rank whose launcher does not pass the signal on.

Intel MPI's `mpirun` is a shell script, as are the wrappers of some centres and containers, and a shell keeps a signal
to itself. So the supervisor also writes its request into a file, and a rank that finds it there signals itself.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable

from hpctrain.launch.environment import detect_launcher
from hpctrain.launch.supervision import Supervision, supervision
from hpctrain.resilience.stop_request import StopRequest

SECONDS_FOR_LAUNCHER = 3.0  # to pass a signal on; more than the supervisor takes to repeat it

_LOOKS_PER_SECOND = 200  # of all ranks together, at a file system that they may share
_SHORTEST_PAUSE = 0.5


class StopRelay:
    """A thread that sends this process SIGUSR1, at most once. Without a supervisor it does nothing."""

    def __init__(self, has_heard: Callable[[], bool], patience: float = 0.0) -> None:
        """`has_heard`: whether a signal has arrived. `patience`: the seconds that the launcher's signal may take."""
        self._has_heard, self._patience = has_heard, patience
        self._is_closed = threading.Event()
        if files := supervision():
            threading.Thread(target=self._watch, args=(files,), name="hpctrain stop relay", daemon=True).start()

    def close(self) -> None:
        """It does not wait for the thread, which a file system may hold up."""
        self._is_closed.set()

    def _watch(self, files: Supervision) -> None:
        pause = max(_SHORTEST_PAUSE, (detect_launcher().size or 1) / _LOOKS_PER_SECOND)
        while not files.read_stop():
            if self._is_closed.wait(pause):
                return
        if not self._is_closed.wait(self._patience) and not self._has_heard():
            os.kill(os.getpid(), signal.SIGUSR1)


class RelayedStopRequest(StopRequest):
    """That of a rank, which may have a supervisor."""

    def __enter__(self) -> RelayedStopRequest:
        super().__enter__()
        self._relay = StopRelay(self.__bool__)
        return self

    def __exit__(self, *_: object) -> None:
        self._relay.close()
        super().__exit__()
