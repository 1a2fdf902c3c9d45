"""A job on the axis `experts`, as its user starts it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from support.run_files import summary

TRAIN = ("python", "-m", "hpctrain.train", "jobs/stdlib_moe.toml")
SMALL = ("model.engine=numpy", "model.width=16", "data.context=8", "data.test_fraction=0.001", "run.curves=false")


def test_experts_on_two_ranks_resume_on_one(launch: Callable, tmp_path: Path) -> None:
    def train(name: str, *settings: str, ranks: int | None = None) -> dict:
        done = launch(*TRAIN, *SMALL, "schedule.name=constant", f"run.dir={tmp_path / name}", *settings, ranks=ranks)
        assert done.returncode == 0
        return summary(tmp_path / name)

    whole = train("whole", "training.max_steps=4")
    first_half = train("split", "training.max_steps=2", "parallel.experts=2", ranks=2)
    resumed = train("split", "training.max_steps=4", "parallel.experts=1", "run.resume=auto")

    assert first_half["mesh"]["experts"] == 2
    assert first_half["final"]["test_loss"] != pytest.approx(whole["final"]["test_loss"], rel=1e-5)
    assert resumed["final"]["test_loss"] == pytest.approx(whole["final"]["test_loss"], rel=1e-5)
