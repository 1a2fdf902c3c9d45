"""Three steps of a job, by the trainer that `python -m hpctrain.train` builds."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpctrain.job.load import load_job
from hpctrain.launch.stage.staged import StagedCopies
from hpctrain.launch.world import World
from hpctrain.resilience.stop_request import StopRequest
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.train.build_trainer import build_trainer
from hpctrain.train.timing.step_timer import StepTimer

# Of whole files few are held out, and 13 samples are shared out unevenly.
JOB = ("training.max_steps=3", "training.batch_size=13", "training.dtype=float64", "data.test_fraction=0.001")


def train(world: World, run_dir: Path, *settings: str) -> dict[str, float]:
    """All metrics after three steps: in training, and of the weights that it ended with."""
    timer = StepTimer(world.group.traffic)
    job = load_job(None, [*JOB, *settings])
    trainer = build_trainer(job, world, StagedCopies(), RunDir(run_dir), StopRequest(), timer, pytest.fail)
    trainer.run()
    return trainer.final
