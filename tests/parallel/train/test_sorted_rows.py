"""A job learns as much from rows that are sorted by class as from mixed ones."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from test_trainer import run
from torch import nn

from hpctrain.data import look_through
from hpctrain.launch.world import World

JOBS = {
    "batch_norm": ["model.engine=torch", "model.factory=test_sorted_rows:with_batch_norm", "optimizer.lr=0.03"],
    "local_sgd": [
        *("model.engine=numpy", "model.kind=mlp", "model.hidden=[16]", "optimizer.lr=0.03"),
        *("parallel.strategy=local_sgd", "parallel.sync_every=30"),
    ],
}


def with_batch_norm() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 4))


def write_tables(folder: Path) -> None:
    """Four classes lie on a line, and those of the two halves of the file take turns there."""
    random = np.random.default_rng(0)
    labels = np.repeat([0, 1, 2, 3], 300)
    centres = np.array([-3, 1, -1, 3])[labels, None]
    train, test = (np.c_[random.normal(size=(len(labels), 4)) + centres, labels] for _ in range(2))
    for name, rows in {"sorted": train, "mixed": random.permutation(train), "test": test}.items():
        np.savetxt(folder / f"{name}.csv", rows, ["%.3f"] * 4 + ["%d"], ",", header="a,b,c,d,label", comments="")


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("size", ["small", "large"])
@pytest.mark.parametrize("job", JOBS)
def test_sorted_and_mixed_rows_reach_the_same_accuracy(
    world: World, repository: Path, folder: Path, monkeypatch: pytest.MonkeyPatch, job: str, size: str
) -> None:
    if size == "large":
        monkeypatch.setattr(look_through, "MOST_WHOLE_ROWS", 0)
    world.ranks.once(lambda: write_tables(folder))
    common = [*JOBS[job], "data.source=csv", f"data.test_path={folder}/test.csv"]
    common += ["training.epochs=9", "training.max_steps=0", "training.batch_size=120"]

    def accuracy(name: str, *settings: str) -> float:
        run_dir = folder / "-".join([name, *settings])
        _, records = run(world, repository, run_dir, *common, f"data.path={folder}/{name}.csv", *settings)
        return records.evaluations[-1].metrics["test_accuracy"]

    assert accuracy("mixed") > 0.9
    assert accuracy("sorted") > 0.9
    if size == "large":  # the job is one that ranges of rows spoil
        assert accuracy("sorted", "data.partition=range") < 0.8
