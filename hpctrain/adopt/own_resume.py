"""`OwnResume`: the signs that a script has resumed from its own files, so that starting it again is of use."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.base.whole_file import write_whole
from hpctrain.run_dir.identity import RunIdentity

_NO_CHECKPOINTS = (".py", ".pyc", ".log", ".lock")
_OF_SYSTEM = ("/proc/", "/sys/", "/etc/")


class OwnResume:
    """The signs are the optimizer's count of steps, and files of earlier starts that are read before the first step."""

    def __init__(self) -> None:
        self._started = time.time()
        self._newest = 0.0  # the last change of such a file
        self._is_watching = False

    def watch_files(self) -> None:
        """Before the script starts. Rank 0."""
        self._is_watching = True
        sys.addaudithook(self._on_event)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Context in which the run reads its own files."""
        was_watching, self._is_watching = self._is_watching, False
        yield
        self._is_watching = was_watching

    def stop_watching(self) -> None:
        self._is_watching = False

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or not self._is_watching:
            return
        with suppress(OSError, TypeError, ValueError):
            path, flags = os.fsdecode(arguments[0]), arguments[2]
            if flags & os.O_ACCMODE != os.O_RDONLY or path.endswith(_NO_CHECKPOINTS) or path.startswith(_OF_SYSTEM):
                return
            if os.path.isfile(path) and (changed := os.path.getmtime(path)) < self._started:
                self._newest = max(self._newest, changed)

    def report(self, run: AdoptedRun, optimizer: Any) -> None:
        """Tell the run, its supervisor and its batch script, after the optimizer's first step. Rank 0."""
        identity = RunIdentity.read(run.run_dir)
        origin = ""
        if identity and identity.began:
            run.num_steps = earlier_steps(optimizer)
            if run.num_steps or self._newest > identity.began:
                origin = f"step {run.num_steps}, files of {max(self._newest, identity.began)}"
            else:
                run.note("the script seems to have begun again: it has read no file that an earlier start has written")
        write_whole(run.run_dir.resumed_from, origin.encode())
        if run.supervised:
            run.supervised.resumed_by_itself(origin, run.num_steps)


def earlier_steps(optimizer: Any) -> int:
    """0 if it does not count them, as SGD."""
    with suppress(AttributeError, KeyError, StopIteration, TypeError, ValueError, RuntimeError):
        return max(int(next(iter(optimizer.state.values()))["step"]) - 1, 0)
    return 0
