"""Progress output of a run: a bar on a terminal, plain lines in a log file."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import Literal, TextIO

from hpctrain.run.reporters import rates
from hpctrain.run.reporters.console import Console
from hpctrain.run.reporters.progress_bar import ProgressBar
from hpctrain.run.reporters.reporter import EndedStep, RunInfo, StepRecord
from hpctrain.run.reporters.terminal import watched_terminal


class ProgressLines(Console):
    """A line for the first step, then for every `log_every`-th and for the last."""

    def __init__(self, stream: TextIO, log_every: int) -> None:
        super().__init__(stream)
        self._log_every = log_every
        self._window = rates.RecentSteps()
        self._said, self._last_step = {0}, 0
        self._has_named_mean = False

    def on_start(self, info: RunInfo) -> None:
        """Show the header, and save which steps are always shown."""
        super().on_start(info)
        self._said, self._last_step = {info.first_step + 1, info.total_steps}, info.total_steps

    def add_skipped(self, steps: Sequence[EndedStep]) -> None:
        """Add the steps to the window."""
        super().add_skipped(steps)
        self._window.add_all(steps)

    def on_step(self, record: StepRecord) -> None:
        """Show the step if it is due."""
        super().on_step(record)
        self._window.add(record)
        if record.step % self._log_every == 0 or record.step in self._said:
            # Also on the first line with a mean, because a run may end before its last step.
            steps = len(self._window.newest) if record.step == self._last_step or not self._has_named_mean else 0
            self._has_named_mean |= steps > 1
            which = f"  (metrics: means over the last {steps} steps)" * (steps > 1)
            self.say(f"{self.position(record)}  {self._window.summary()}{which}")


def progress(kind: Literal["auto", "bar", "lines", "none"], log_every: int) -> Console:
    """The console for stdout selected by `run.progress`; "none" shows everything except steps."""
    if kind == "none":
        return Console(sys.stdout)
    terminal = None if kind == "lines" else watched_terminal(sys.stdout)
    if kind == "bar":
        return ProgressBar(sys.stdout, terminal or os.terminal_size((100, 25)))
    return ProgressLines(sys.stdout, log_every) if terminal is None else ProgressBar(sys.stdout, terminal)
