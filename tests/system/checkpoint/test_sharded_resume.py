"""Checkpoints of sharded state are continued by runs that share it out otherwise."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from support.run_files import summary

JOB = ("model.kind=mlp", "model.hidden=[16]", "training.evaluate_every=0", "training.clip_norm=0.5")


def train(train_all: Callable, run_dir: Path, steps: int, *settings: str, ranks: int) -> dict:
    """Of the run up to that step, begun or continued, the summary."""
    run = (f"run.dir={run_dir}", f"training.max_steps={steps}", "run.resume=auto", *JOB, *settings)
    train_all([run], ranks=ranks)
    return summary(run_dir)


def test_a_checkpoint_does_not_tell_how_many_ranks_kept_what(train_all: Callable, tmp_path: Path) -> None:
    double = ("model.engine=numpy", "training.dtype=float64")
    train(train_all, tmp_path / "parts", 3, *double, "parallel.shard=gradients", ranks=3)
    parts = train(train_all, tmp_path / "parts", 6, *double, "parallel.shard=optimizer", ranks=2)
    whole = train(train_all, tmp_path / "whole", 6, *double, ranks=1)
    assert parts["final"]["test_loss"] == pytest.approx(whole["final"]["test_loss"], rel=1e-10)
