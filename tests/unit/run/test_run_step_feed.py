"""Reporters get the steps that they may show, and the raw numbers of the others."""

import time
from collections.abc import Sequence

import pytest

from hpctrain.run.reporters.reporter import EndedStep, Reporter, StepRecord
from hpctrain.run.reporters.step_feed import REFRESH_SECONDS, StepFeed


class Steps(Reporter):
    def __init__(self, *, needs_every_step: bool) -> None:
        self.needs_every_step = needs_every_step
        self.shown: list[int] = []
        self.seen: list[int] = []

    def add_skipped(self, steps: Sequence[EndedStep]) -> None:
        self.seen += [step.step for step in steps]

    def on_step(self, record: StepRecord) -> None:
        self.shown.append(record.step)
        self.seen.append(record.step)


def feed_steps(monkeypatch: pytest.MonkeyPatch, reporter: Reporter, *, slow_step: int = 0) -> list[int]:
    """Make 13 steps, and return those whose means were computed."""
    feed, computed = StepFeed([reporter], log_every=5, last_step=11), []
    for number in range(1, 14):
        monkeypatch.setattr(time, "monotonic", lambda late=0 < slow_step <= number: 1 + 2 * late * REFRESH_SECONDS)

        def means(number: int = number) -> dict[str, float]:
            computed.append(number)
            return {"loss": 1.0, "learning_rate": 0.1}

        step = EndedStep(number, 0, means, 8, 0, {"compute": 0.1}, 0, None)
        feed.keep(step)
        feed.show(step)
    feed.end()
    return computed


def test_only_shown_steps_get_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    reporter = Steps(needs_every_step=False)
    assert feed_steps(monkeypatch, reporter, slow_step=8) == reporter.shown == [1, 5, 8, 10, 11, 13]
    assert reporter.seen == [*range(1, 14)]


def test_a_reporter_that_needs_every_step_gets_each_once(monkeypatch: pytest.MonkeyPatch) -> None:
    reporter = Steps(needs_every_step=True)
    feed_steps(monkeypatch, reporter)
    assert reporter.seen == reporter.shown == [*range(1, 14)]
