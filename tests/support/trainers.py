"""The trainer that `python -m hpctrain.train` builds, without the files and reports of a run directory."""

from __future__ import annotations

from pathlib import Path

from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.job.settings import Job
from hpctrain.launch.world import World
from hpctrain.train.build_trainer import build_trainer
from hpctrain.train.run import run_of
from hpctrain.train.trainer import Trainer


def trainer_of(job: Job, world: World, folder: Path, checkpoint: Checkpoint | None = None) -> Trainer:
    """It writes its checkpoints below `folder`. `checkpoint`: the one that `resume` will get. All ranks."""
    run = run_of(job.model_copy(update={"run": job.run.model_copy(update={"dir": str(folder)})}), world)
    run.checkpoint = checkpoint
    return build_trainer(job, run)
