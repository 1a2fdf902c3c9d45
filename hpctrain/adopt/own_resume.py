"""`OwnResume`: the signs that a script has resumed from its own files, so that starting it again is of use."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from hpctrain.adopt.adopted_run import AdoptedRun
from hpctrain.base.notes import warning
from hpctrain.base.whole_file import write_whole
from hpctrain.errors import HpctrainError
from hpctrain.launch.saved_files import looks_like_save, saved_since
from hpctrain.launch.supervision import current_orders, supervision
from hpctrain.run_dir.identity import RunIdentity
from hpctrain.run_dir.run_dir import RunDir

_NO_CHECKPOINTS = (".py", ".pyc", ".log", ".lock")
_OF_SYSTEM = ("/proc/", "/sys/", "/etc/")
_MOST_CHECKED = 8


class OwnResume:
    """The signs are the optimizer's count of steps, and files of earlier starts that are read before the first step.

    Attributes:
        has_resumed, has_begun_again: what the signs say; neither in the first start of a run.
        run_began: the time of the run's first step, in seconds since 1970, from `report` on.
    """

    def __init__(self) -> None:
        self._started = time.time()
        self._newest = 0.0  # the last change of such a file
        self._newest_save = 0.0  # the same among those that look like saves
        self._unread: dict[Path, os.stat_result] = {}
        self._is_watching = False
        self.has_resumed = self.has_begun_again = False
        self.run_began = 0.0

    def start_watching(self) -> None:
        """Before the script starts. Rank 0."""
        self._is_watching = True

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Context in which the run reads its own files."""
        was_watching, self._is_watching = self._is_watching, False
        yield
        self._is_watching = was_watching

    def stop_watching(self) -> None:
        self._is_watching = False

    def on_read(self, path: str) -> None:
        """Python opens this file for reading. Raises OSError."""
        if not self._is_watching or path.endswith(_NO_CHECKPOINTS) or path.startswith(_OF_SYSTEM):
            return
        if os.path.isfile(path) and (changed := os.path.getmtime(path)) < self._started:
            self._newest = max(self._newest, changed)
            if looks_like_save(path):
                self.count_save(changed)

    def count_save(self, changed: float) -> None:
        """The script gets a save of this time. The supervisor is told at once, since no step may ever be seen."""
        self._newest = max(self._newest, changed)
        if changed <= self._newest_save:
            return
        self._newest_save = changed
        files, orders = supervision(), current_orders()
        if files and orders and (orders.is_requeued or changed > orders.began):
            self.has_resumed = True
            with suppress(OSError):
                files.origin_file.write_text(f"files of {changed}", encoding="utf-8")

    def find_earlier_saves(self, folders: Sequence[Path]) -> None:
        """Only its time of access shows that a worker of the script, or compiled code, has read a file."""
        orders = current_orders()
        if orders and (orders.restarts or orders.is_requeued):
            with suppress(OSError):
                files = saved_since(folders, 0.0 if orders.is_requeued else orders.began)
                self._unread = {file: file.stat() for file in files[-_MOST_CHECKED:]}

    def check_earlier_saves(self) -> None:
        """Count those that have been read."""
        if self.has_resumed or not self._is_watching:
            return
        for file, found in self._unread.items():
            with suppress(OSError):
                status = file.stat()
                if found.st_mtime < self._started < status.st_atime and status.st_ino == found.st_ino:
                    self.count_save(found.st_mtime)

    def report_without_steps(self, run_dir: RunDir) -> None:
        """Tell the batch script, at a stop. Rank 0."""
        if self._newest_save:
            with suppress(OSError, HpctrainError):
                run_dir.path.mkdir(parents=True, exist_ok=True)
                write_whole(run_dir.resumed_from, f"files of {self._newest_save}".encode())

    def report(self, run: AdoptedRun, optimizer: Any) -> None:
        """Tell the run, its supervisor and its batch script, after the optimizer's first step. Rank 0."""
        identity = RunIdentity.read(run.run_dir)
        origin = ""
        if identity and identity.began:
            self.run_began = identity.began
            run.num_steps = earlier_steps(optimizer)
            if run.num_steps or self._newest > identity.began:
                origin = f"step {run.num_steps}, files of {max(self._newest, identity.began)}"
            else:
                text = "the script seems to have begun again: it has read no file that an earlier start has written"
                run.note(warning("script-began-again", text))
            self.has_resumed, self.has_begun_again = bool(origin), not origin
        write_whole(run.run_dir.resumed_from, origin.encode())
        if run.supervised:
            run.supervised.resumed_by_itself(origin, run.num_steps)


def earlier_steps(optimizer: Any) -> int:
    """0 if it does not count them, as SGD."""
    with suppress(AttributeError, KeyError, StopIteration, TypeError, ValueError, RuntimeError):
        return max(int(next(iter(optimizer.state.values()))["step"]) - 1, 0)
    return 0
