"""Progress on a terminal: a bar that stays at the bottom while other output scrolls above it."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TextIO

from hpctrain.base import formatting
from hpctrain.base.printable import encodable, one_line
from hpctrain.run.reporters import rates
from hpctrain.run.reporters.console import Console
from hpctrain.run.reporters.reporter import EndedStep, RunInfo, StepRecord

if TYPE_CHECKING:
    from rich.console import RenderableType

_REFRESH_SECONDS = 0.2


class ProgressBar(Console):
    """Epoch, bar, step and remaining time; below them the metrics, speed and share of time in communication.

    The rank draws it between two steps, a few times a second: a separate thread would delay the training thread of rank
    0, and with it all ranks.
    """

    def __init__(self, stream: TextIO, size: os.terminal_size) -> None:
        from rich.console import Console as Terminal
        from rich.live import Live

        super().__init__(stream)
        self._terminal = Terminal(file=stream, force_terminal=True, width=size.columns, height=size.lines)
        # stderr is not captured, because errors must reach the file to which it is redirected
        self._live = Live(console=self._terminal, auto_refresh=False, transient=True, redirect_stderr=False)
        self._window = rates.RecentSteps()
        self._drawn = 0.0

    def say(self, text: str, style: str = "") -> None:
        """Write one line above the bar."""
        with suppress(OSError):  # as the base class does
            self._terminal.out(encodable(one_line(text), self._stream), style=style, highlight=False)

    def on_start(self, info: RunInfo) -> None:
        """Show the header, then the bar."""
        super().on_start(info)
        with suppress(OSError):
            self._live.start()
            self._terminal.show_cursor()  # a killed run must not leave a terminal without a cursor

    def add_skipped(self, steps: Sequence[EndedStep]) -> None:
        """Add the steps to the window."""
        super().add_skipped(steps)
        self._window.add_all(steps)

    def on_step(self, record: StepRecord) -> None:
        """Update the bar."""
        super().on_step(record)
        self._window.add(record)
        if time.perf_counter() - self._drawn >= _REFRESH_SECONDS:
            with suppress(OSError):
                self._live.update(self._picture(record), refresh=True)
            self._drawn = time.perf_counter()

    def on_end(self, summary: Mapping[str, Any]) -> None:
        """Remove the bar and show the result of the run."""
        with suppress(OSError):
            self._live.stop()
        super().on_end(summary)

    def _picture(self, record: StepRecord) -> RenderableType:
        from rich.console import Group
        from rich.progress_bar import ProgressBar as Bar
        from rich.table import Table
        from rich.text import Text

        assert self._info is not None, "on_start comes first"
        total, epochs = self._info.total_steps, self._info.epochs
        if record.step > total:  # a script's total is that of its first loop
            total = 0
        left = max(total - record.step, 0) * self._window.totals.seconds / self._window.totals.steps
        line = Table.grid(padding=(0, 2), expand=True)
        line.add_column(no_wrap=True)
        line.add_column(ratio=1)
        line.add_column(no_wrap=True)
        # A script may not know its steps, or neither its epochs: then the bar pulses.
        line.add_row(
            f"epoch {record.epoch + 1}/{epochs}" if epochs else one_line(self._info.name),
            Bar(total=total or epochs or None, completed=record.step if total else record.epoch),
            f"{record.step:,}/{total:,}  {formatting.duration(left)} left" if total else f"step {record.step:,}",
        )
        state = Text(
            encodable(one_line(self._window.summary()), self._stream), style="cyan", no_wrap=True, overflow="ellipsis"
        )
        return Group(line, state, Text(""))  # Open MPI's launcher holds back a line until it ends
