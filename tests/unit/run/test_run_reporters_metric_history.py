"""Curves get all lines of a short run, and an even sample of a long one."""

from __future__ import annotations

import json
import tracemalloc
from collections.abc import Iterable
from pathlib import Path

import numpy as np

from hpctrain.run.reporters.metric_history import NEWEST, MetricHistory
from hpctrain.run.reporters.metrics import Metrics
from hpctrain.run.reporters.reporter import RunInfo


def append(path: Path, steps: Iterable[int], evaluate_every: int) -> None:
    with path.open("a") as file:
        for step in steps:
            file.write(f'{{"step": {step}, "loss": 1.0}}\n')
            if step % evaluate_every == 0:
                file.write(f'{{"step": {step}, "test_loss": 2.0}}\n')


def test_a_short_run_is_whole(tmp_path: Path) -> None:
    append(tmp_path / "m", range(1, 101), 7)
    written = [json.loads(text) for text in (tmp_path / "m").read_text().splitlines()]
    assert MetricHistory(tmp_path / "m", 100).read() == written


def test_a_long_run_is_covered_evenly_however_it_was_read(tmp_path: Path) -> None:
    following = MetricHistory(tmp_path / "m", 400)
    for first in range(1, 50_001, 5000):
        append(tmp_path / "m", range(first, first + 5000), 999)
        lines = following.read()
    assert lines == MetricHistory(tmp_path / "m", 400).read()
    steps = np.array([line["step"] for line in lines if "loss" in line])
    assert 200 <= len(steps) <= 400 + NEWEST
    assert (steps[0], *steps[-NEWEST:]) == (1, *range(50_001 - NEWEST, 50_001))
    assert np.diff(steps).max() < 50_000 / 100
    assert np.bincount(steps % 8).min() > len(steps) / 16  # not in step with a period of the run
    assert [line["step"] for line in lines if "test_loss" in line] == list(range(999, 50_001, 999))


def test_a_long_run_is_continued_without_loading_its_metrics(tmp_path: Path) -> None:
    append(tmp_path / "m", range(1, 10_001), 10_000)
    info = RunInfo("job", tmp_path, 1, 1, 1, "", "", "cpu", "", "", 1, "", 1, 1, 20_000, 9000, 1.0, ())
    metrics = Metrics(tmp_path / "m", 1)
    tracemalloc.start()
    try:
        metrics.on_start(info)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    metrics.on_end({})
    assert peak < 500_000  # the lines as objects take 3 MB
    assert len((tmp_path / "m").read_text().splitlines()) == 9000
