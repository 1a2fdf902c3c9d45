"""`StepFeed`: passes the steps of a run to its reporters, and collects those that nobody shows."""

from __future__ import annotations

import time
from collections.abc import Sequence

from hpctrain.run.reporters.reporter import EndedStep, Reporter

REFRESH_SECONDS = 0.1
"""After this time reporters get a step even if it is not logged: for the progress bar, and for signs of life."""


class StepFeed:
    """Each step goes to the reporters that set `needs_every_step`. The others get the steps that they may show.

    Those are the first step, every `log_every`-th, the last, and one in each `REFRESH_SECONDS`.

    Attributes:
        is_showing: whether `show` has work after the newest step.
    """

    def __init__(self, reporters: Sequence[Reporter], log_every: int, last_step: int) -> None:
        self.reporters = reporters
        self.is_showing = False
        self._log_every, self._last_step = log_every, last_step
        self._of_every_step = [reporter for reporter in reporters if reporter.needs_every_step]
        self._skipped: list[EndedStep] = []
        self._refresh_time = 0.0
        self._told: Sequence[Reporter] = ()  # of the newest step

    def keep(self, step: EndedStep) -> None:
        """Call it before the checkpoint of the step is written; see `Reporter.keep_step`."""
        if step.step % self._log_every == 0 or step.step == self._last_step or time.monotonic() >= self._refresh_time:
            self._pass_skipped()
            self._told = self.reporters
        else:
            self._skipped.append(step)
            self._told = self._of_every_step
        self.is_showing = bool(self._told)
        for reporter in self._told:
            reporter.keep_step(step.record)

    def show(self, step: EndedStep) -> None:
        """Call it after `keep`, and after the checkpoint of a stop."""
        for reporter in self._told:
            reporter.on_step(step.record)

    def end(self) -> None:
        """A run that ends between two logged steps still reports its last step."""
        if not self._skipped:
            return
        last = self._skipped.pop()
        self._pass_skipped()
        for reporter in self.reporters:
            if not reporter.needs_every_step:
                reporter.keep_step(last.record)
                reporter.on_step(last.record)

    def _pass_skipped(self) -> None:
        skipped, self._skipped = self._skipped, []
        self._refresh_time = time.monotonic() + REFRESH_SECONDS
        if not skipped:
            return
        for reporter in self.reporters:
            if not reporter.needs_every_step:
                reporter.add_skipped(skipped)
