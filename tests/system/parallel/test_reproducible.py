"""The same bits at any world size: weights and every logged loss; and what differs between ranks ends the run."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from support.run_files import metric_lines

JOB = ("training.max_steps=26", "training.batch_size=61", "run.log_every=1", "model.dropout=0.2", "model.engine=numpy")
REPRODUCIBLE = (
    *JOB,
    "training.reproducible=true",
    "training.micro_batches=3",
    "training.clip_norm=0.5",
)


def train(train_all: Callable, run_dir: Path, *settings: str, ranks: int) -> tuple[str, list[tuple]]:
    train_all([[f"run.dir={run_dir}", *settings]], ranks=ranks)
    return written(run_dir)


def written(run_dir: Path) -> tuple[str, list[tuple]]:
    """The weights, as a hash, and all losses."""
    lines = metric_lines(run_dir)
    losses = [(line["step"], line.get("loss"), line.get("test_loss")) for line in lines]
    return json.loads((run_dir / "summary.json").read_text())["weights_sha256"], losses


@pytest.mark.slow
def test_weights_and_losses_are_the_same_bits_on_any_number_of_ranks(train_all: Callable, tmp_path: Path) -> None:
    """More ranks than micro-batches among them; and a run that goes on with other ranks in its middle."""
    alone = train(train_all, tmp_path / "1", *REPRODUCIBLE, ranks=1)
    assert len(alone[1]) == 28  # steps and two evaluations
    for ranks in (2, 4):
        assert train(train_all, tmp_path / str(ranks), *REPRODUCIBLE, ranks=ranks) == alone
    assert train(train_all, tmp_path / "stages", *REPRODUCIBLE, "parallel.pipeline=2", ranks=4) == alone
    parts = tmp_path / "parts"
    train(train_all, parts, *REPRODUCIBLE, "training.max_steps=11", "training.evaluate_every=0", ranks=2)
    assert train(train_all, parts, *REPRODUCIBLE, "run.resume=auto", ranks=4)[0] == alone[0]


@pytest.mark.slow
def test_nor_with_processes_of_their_own_and_without_mpi(launch: Callable, tmp_path: Path) -> None:
    for ranks in (1, 6):
        settings = (f"run.dir={tmp_path}/{ranks}", f"run.local_ranks={ranks}", "run.curves=false", *REPRODUCIBLE)
        assert launch("python", "-m", "hpctrain.train", *settings).returncode == 0
    assert written(tmp_path / "6") == written(tmp_path / "1")
