"""A job whose factory makes SyncBatchNorm layers equals one process."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from support.saved_state import SavedState
from test_trainer import run
from torch import nn

from hpctrain.errors import ModelError
from hpctrain.launch.world import World

JOB = [
    *("model.engine=torch", "model.factory=test_sync_batch_norm_in_jobs:synced", "training.dtype=float64"),
    *("training.max_steps=3", "optimizer.name=sgd", "data.test_fraction=0.01"),
]


def synced(*_: object, **__: object) -> nn.Module:
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 10))
    return nn.SyncBatchNorm.convert_sync_batchnorm(model)  # type: ignore[no-any-return,no-untyped-call]


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("batch_size", [3, 7])
def test_weights_and_statistics_are_those_of_one_process(
    world: World, repository: Path, tmp_path: Path, batch_size: int
) -> None:
    job, alone = [*JOB, f"training.batch_size={batch_size}"], replace(world, group=world.group.alone())
    expected = SavedState.of(alone.group, run(alone, repository, tmp_path, *job)[0].synchronizer).values
    found = SavedState.of(world.group, run(world, repository, tmp_path, *job)[0].synchronizer).values
    assert found.keys() == expected.keys()
    for name, values in found.items():
        np.testing.assert_allclose(values, expected[name], rtol=1e-9, atol=1e-12, err_msg=name)


def test_micro_batches_are_refused(world: World, repository: Path, tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r'"2" \(SyncBatchNorm\) needs all samples .* training.accumulate=1'):
        run(world, repository, tmp_path, *JOB, "training.accumulate=2")
