"""What counts as the time of a script's steps."""

from __future__ import annotations

import time

import pytest

import hpctrain
from hpctrain.run.reports import RunReports


@pytest.mark.most_ranks(2)
def test_the_start_of_the_reporters_belongs_to_no_step(folder, monkeypatch):
    clock, begin, days = time.perf_counter, RunReports.begin, []
    monkeypatch.setattr(time, "perf_counter", lambda: clock() + 86400 * len(days))
    monkeypatch.setattr(RunReports, "begin", lambda *given: (days.append(1), begin(*given)))
    with hpctrain.Run("test", "run.curves=false", "run.progress=none", dir=folder) as run:
        for _ in run.steps(3):
            run.step()
    assert days
    assert run.summary["train_seconds"] < 86400
