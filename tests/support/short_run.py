"""Three steps of a job, by the trainer that `python -m hpctrain.train` builds."""

from __future__ import annotations

from pathlib import Path

from hpctrain.job.load import load_job
from hpctrain.launch.world import World
from support.trainers import trainer_of

# Of whole files few are held out, and 13 samples are shared out unevenly.
JOB = ("training.max_steps=3", "training.batch_size=13", "training.dtype=float64", "data.test_fraction=0.001")


def train(world: World, run_dir: Path, *settings: str) -> dict[str, float]:
    """All metrics after three steps: in training, and of the weights that it ended with."""
    job = load_job(None, [*JOB, *settings])
    trainer = trainer_of(job, world, run_dir)
    trainer.fit()
    return trainer.final
