"""`HeldReports`: keeps reporters that write results from doing so, until a start is committed."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from hpctrain.run.reporters.reporter import Reporter

ReportEvent = Callable[[Reporter], None]


class HeldReports:
    """The events that those reporters have missed."""

    def __init__(self) -> None:
        self._events: list[ReportEvent] = []

    def report(self, event: ReportEvent, reporters: Sequence[Reporter]) -> None:
        """Tell the terminal and the log now."""
        if reporters:
            self._events.append(event)
        for reporter in reporters:
            if not reporter.writes_results:
                event(reporter)

    def release(self, reporters: Sequence[Reporter]) -> None:
        """Tell the others."""
        for event in self._events:
            for reporter in reporters:
                if reporter.writes_results:
                    event(reporter)
