"""Ranks with weights of their own: an interrupted run is the same bits, and what is written down is theirs together."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from support.run_files import metric_lines, summary

JOB = (
    "model.engine=numpy",
    "run.curves=false",
    "schedule.name=constant",
    "parallel.strategy=diloco",
    "parallel.sync_every=5",
    "parallel.overlap=true",
    "parallel.compression=top_k",
)


@pytest.mark.slow
def test_a_run_goes_on_with_an_average_under_way(launch: Callable, train_all: Callable, tmp_path: Path) -> None:
    whole, parts = ((f"run.dir={tmp_path}/{name}", *JOB) for name in ("whole", "parts"))
    train_all([[*whole, "training.max_steps=12"], [*parts, "training.max_steps=5"]], ranks=2)
    (saved,) = (tmp_path / "parts" / "checkpoints").iterdir()
    assert {"model.safetensors", "rank-0000.safetensors", "rank-0001.safetensors"} <= {
        path.name for path in saved.iterdir()
    }
    train_all([[*parts, "training.max_steps=12", "run.resume=auto"]], ranks=2)
    told, expected = (summary(tmp_path / name) for name in ("parts", "whole"))
    assert told["weights_sha256"] == expected["weights_sha256"]
    assert told["num_averages"] == expected["num_averages"] == 2
    records = metric_lines(tmp_path / "whole")
    assert [record["consensus_distance"] > 0 for record in records if "test_loss" in record] == [True]
    other = launch("python", "-m", "hpctrain.train", *parts, "training.max_steps=14", "run.resume=auto", ranks=3)
    assert other.returncode == 0
    assert "continues from the model alone" in other.stdout
