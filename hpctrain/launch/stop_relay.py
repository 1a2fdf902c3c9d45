"""Brings a supervisor's stop request to a rank: the rank finds it in a file, and signals itself.

A signal to the launcher would not do. mpirun and srun pass it on to every process that a rank has started, and most
programs die of it. A launcher that is a shell script, as Intel MPI's `mpirun` is, does not pass it on at all.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable

from hpctrain.launch.environment import detect_launcher
from hpctrain.launch.supervision import Supervision, supervision
from hpctrain.resilience.stop_request import StopRequest

_LOOKS_PER_SECOND = 200  # of all ranks together, at a file system that they may share
_SHORTEST_PAUSE = 0.1


class StopRelay:
    """A thread that sends this process SIGUSR1 once, when it has a handler. Without a supervisor it does nothing."""

    def __init__(self, has_heard: Callable[[], bool]) -> None:
        """`has_heard`: whether a signal has arrived already, as Slurm's SIGTERM does."""
        self._has_heard = has_heard
        self._is_closed = threading.Event()
        if files := supervision():
            threading.Thread(target=self._watch, args=(files,), name="hpctrain stop relay", daemon=True).start()

    def close(self) -> None:
        """It does not wait for the thread, which a file system may hold up."""
        self._is_closed.set()

    def _watch(self, files: Supervision) -> None:
        launcher, pause = detect_launcher(), _SHORTEST_PAUSE
        if launcher.rank:  # a run stops as soon as one rank has heard the request
            pause = max(pause, (launcher.size or 1) / _LOOKS_PER_SECOND)
        while not (files.read_stop() and callable(signal.getsignal(signal.SIGUSR1))):
            if self._is_closed.wait(pause):
                return
        if not self._is_closed.is_set() and not self._has_heard():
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
