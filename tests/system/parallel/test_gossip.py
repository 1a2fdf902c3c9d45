"""Gossip from outside: what a run writes down."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from support.run_files import metric_lines

JOB = ("model.engine=numpy", "schedule.name=constant", "run.curves=false", "parallel.strategy=gossip")
WEIGHTS = "0.5 0.5 0  # rank 0 does not talk to rank 2\n0.5 0.2 0.3\n0 0.3 0.7\n"


def test_what_a_run_writes_down(train_all: Callable, tmp_path: Path) -> None:
    (tmp_path / "weights.txt").write_text(WEIGHTS)
    settings = (f"run.dir={tmp_path}/run", f"parallel.mixing_matrix={tmp_path}/weights.txt", "training.max_steps=4")
    train_all([[*JOB, *settings]], ranks=3)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    second = pytest.approx(0.2 + 0.19**0.5)  # of x^2 - 0.4 x - 0.15 = 0
    assert summary["mixing"] == {"topology": f"{tmp_path}/weights.txt", "second_eigenvalue": second}
    records = metric_lines(tmp_path / "run")
    assert [record["consensus_distance"] > 0 for record in records if "test_loss" in record] == [True]
