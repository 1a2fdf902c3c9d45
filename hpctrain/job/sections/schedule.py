"""Section [schedule]: how the learning rate changes from step to step."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from hpctrain.job.sections.section import Section


class Schedule(Section):
    """How the learning rate changes from step to step."""

    name: Literal["constant", "step", "cosine", "warmup_stable_decay", "plateau"] = Field(
        "constant",
        description="step: reduce the rate at regular intervals; cosine: lower it along half a cosine wave until "
        "the last step; warmup_stable_decay: keep it, and lower it linearly in the last steps; plateau: reduce it when "
        "a metric of the evaluations stops improving",
    )
    warmup_steps: int = Field(0, ge=0, description="steps in which the rate rises linearly from 0")
    step_size: int = Field(100, ge=1, description="step: steps between two reductions")
    gamma: float = Field(0.1, gt=0.0, le=1.0, description="step, plateau: factor of each reduction")
    final_factor: float = Field(
        0.0,
        ge=0.0,
        le=1.0,
        description="cosine, warmup_stable_decay: fraction of the rate that remains at the last step; plateau: the "
        "smallest fraction",
    )
    decay_steps: int = Field(0, ge=0, description="warmup_stable_decay: steps of the decay; 0: a tenth of all")
    metric: str = Field("loss", description="plateau: the metric that is watched")
    mode: Literal["auto", "min", "max"] = Field(
        "auto", description="plateau: whether less or more is better; auto: by the name of the metric"
    )
    patience: int = Field(10, ge=0, description="plateau: evaluations without improvement that are tolerated")
    scale_lr: Literal["none", "linear"] = Field(
        "none", description="linear: multiply optimizer.lr by the number of ranks that read batches"
    )
