"""Follows a queued job: its state, its log, and at the end its exit code."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol, TextIO

from hpctrain.base.fresh_files import version_of
from hpctrain.base.printable import encodable, printable, say
from hpctrain.errors import EnvironmentProblem
from hpctrain.run_dir.tail import Tail
from hpctrain.slurm.queue import JobState

READ_SECONDS = 2.0
"""Interval between two reads of the log, and the shortest between two queries to Slurm."""
MAX_LOOK_SECONDS = 60.0
"""Interval between two queries while nothing changes: all users share the controller (scontrol(1), PERFORMANCE)."""

_STEP = re.compile(r"^step +(\d+)(?:/(\d+)\b|  )", re.MULTILINE)


class Screen(Protocol):
    """The output of `follow`."""

    def say(self, text: str) -> None:
        """Show lines, which end with a newline."""

    def show_step(self, step: int, total: int) -> None:
        """Show the progress of the job; a `total` of 0 is not known."""


def follow(
    look: Callable[[], JobState | None],
    log: Path,
    screen: Screen,
    wait: Callable[[], None] = lambda: time.sleep(READ_SECONDS),
    summary: Path | None = None,
    poll_seconds: float = 0.0,
) -> JobState | None:
    """Show state and log of a job until it ends; return its last state, or None if Slurm no longer knows it.

    A requeued job has not ended. The interval between queries doubles while the state stays the same. It starts anew
    when files show that the job has started (its log grows) or is ending (the run's `summary` is written). It is
    never shorter than `poll_seconds`.
    """
    tail, shown, written = Tail(log), "", summary and version_of(summary)
    state: JobState | None = None
    interval = remaining = remaining_pause = 0.0
    while True:
        if remaining <= 0 and remaining_pause <= 0:
            remaining_pause = poll_seconds
            remaining = interval = min(2 * interval or READ_SECONDS, MAX_LOOK_SECONDS)
            try:
                state = look()
            except EnvironmentProblem as problem:  # the controller restarts, or is overloaded: the job continues
                state = JobState(f"not known: {problem}")
            if state is not None and str(state) != shown:
                if not shown.startswith(str(JobState(state.state))):  # the reason of a waiting job changes often
                    remaining = interval = READ_SECONDS
                shown = str(state)
                screen.say(f"--- {shown}\n")
        if text := tail.read(all_of_it=state is None or state.is_over):
            screen.say(text.replace("\r\n", "\n"))  # as from the pseudo-terminal of a launcher
            for step, total in _STEP.findall(text)[-1:]:
                screen.show_step(int(step), int(total or 0))
        if state is None or state.is_over:
            return state
        before, written = written, summary and version_of(summary)
        if written != before or (text and state.state == "PENDING"):
            remaining = interval = 0.0
        wait()
        remaining -= READ_SECONDS
        remaining_pause -= READ_SECONDS


class Lines:
    """Implements `Screen` for a file or a pipe: shows only the log."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def say(self, text: str) -> None:
        """Write it immediately."""
        say(text, end="", file=self._stream)

    def show_step(self, step: int, total: int) -> None:
        """Does nothing: the log shows the steps."""


@contextmanager
def screen_for(stream: TextIO) -> Iterator[Screen]:
    """The `Screen` for `stream`: on a terminal with a progress bar below the log."""
    if not stream.isatty():
        yield Lines(stream)
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (TextColumn("step"), BarColumn(bar_width=None), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=Console(file=stream), transient=True, expand=True) as progress:
        bar = progress.add_task("step", total=None)

        class ProgressBar:
            def say(self, text: str) -> None:
                progress.console.out(encodable(printable(text), stream), end="", highlight=False)

            def show_step(self, step: int, total: int) -> None:
                progress.update(bar, completed=step, total=total or None)

        yield ProgressBar()
