"""Tells the user, and a supervisor if there is one, how far `evaluate` or `predict` has got."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpctrain.base import formatting
from hpctrain.base.printable import say
from hpctrain.job.source import JobSource
from hpctrain.launch.environment import given_settings, slurm_job_id
from hpctrain.launch.supervision import PROGRESS, OpenedRun, supervision
from hpctrain.run.reporters.terminal import watched_terminal
from hpctrain.security.access import Access

_BAR_SECONDS, _LINE_SECONDS = 0.2, 30.0


class SampleProgress:
    """A bar on a terminal, and otherwise a line now and then."""

    def __init__(self, total: int, done: int, *, is_shown: bool) -> None:
        self._is_shown = is_shown
        self._total = total
        self._first = done
        self._began = self._shown = time.monotonic()
        self._live: Any = None
        if is_shown and (size := watched_terminal(sys.stdout)):
            from rich.console import Console
            from rich.live import Live

            console = Console(force_terminal=True, width=size.columns, height=size.lines)
            self._live = Live(console=console, auto_refresh=False, transient=True, redirect_stderr=False)
            self._live.start()
            console.show_cursor()  # a killed job must not leave a terminal without a cursor

    def show(self, done: int) -> None:
        """`done` includes the samples of earlier starts."""
        now = time.monotonic()
        is_due = now - self._shown >= (_BAR_SECONDS if self._live else _LINE_SECONDS)
        if not (self._is_shown and is_due and done > self._first):
            return
        self._shown = now
        rate = (done - self._first) / (now - self._began)
        left = formatting.duration((self._total - done) / rate)
        text = f"{done:,}/{self._total:,} samples  {formatting.rate(rate)}/s  {left} left"
        with suppress(OSError):  # the terminal may be closed
            if self._live:
                self._draw(done, text)
            else:
                say(text)

    def _draw(self, done: int, text: str) -> None:
        from rich.console import Group
        from rich.progress_bar import ProgressBar
        from rich.table import Table

        line = Table.grid(padding=(0, 2), expand=True)
        line.add_column(ratio=1)
        line.add_column(no_wrap=True)
        line.add_row(ProgressBar(self._total, done), text)
        self._live.update(Group(line, ""), refresh=True)  # Open MPI's launcher holds back a line until it ends

    def close(self) -> None:
        """Remove the bar."""
        if self._live:
            with suppress(OSError):
                self._live.stop()


def tell_supervisor(access: Access, ranks_per_replica: int, done: int = 0, status: str = "") -> None:
    """Report written samples as a run reports saved steps: restarts and requeues go on while their number grows."""
    files = supervision()
    if files is None:
        return
    # The supervisor writes its failures into the directory, so that is neither the trained run nor the output.
    run = OpenedRun(str(files.folder), "", "", 0.0, ranks_per_replica, private=access.private, group=access.group)
    run.status = status
    if files.runs != [run]:
        files.runs = [run]
        files.write_runs()
    with suppress(OSError):
        files.progress_file.write_bytes(PROGRESS.pack(done, done))
        job_dir = JobSource(None, given_settings(), is_empty=True).value("run.dir")
        if job_dir and slurm_job_id():
            Path(job_dir, ".resumed-from").write_text(str(done))  # see `requeue` in train.sbatch
