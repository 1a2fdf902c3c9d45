"""Section [checkpoint]: the checkpoints of a run."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from hpctrain.job.sections.section import Section


class Checkpoint(Section):
    """The checkpoints of a run, to continue it. One is always written at the end."""

    every_steps: int = Field(0, ge=0, description="steps between checkpoints; 0: not by steps")
    every_minutes: float = Field(0.0, ge=0.0, description="minutes between checkpoints; 0: not by time")
    keep: int = Field(3, ge=1, description="number of newest checkpoints to keep")
    keep_best: str = Field("", description='also keep the checkpoint with the best value of this metric, e.g. "loss"')
    best_mode: Literal["auto", "min", "max"] = Field(
        "auto", description="keep_best: whether less or more is better; auto: by the name of the metric"
    )
