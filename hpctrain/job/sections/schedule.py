"""Section [schedule]: how the learning rate changes from step to step."""

from __future__ import annotations

from typing import Literal

from hpctrain.job.limits import ANY
from hpctrain.job.sections.facts import SAFE, Effect, setting
from hpctrain.job.sections.section import Section


class Schedule(Section):
    """How the learning rate changes from step to step."""

    name: Literal["constant", "step", "linear", "cosine", "warmup_stable_decay", "plateau"] = setting(
        "constant",
        description="step: reduce the rate at regular intervals; linear, cosine: lower it along a line, or half a "
        "cosine wave, until the last step; warmup_stable_decay: keep it, and lower it linearly in the last steps; "
        "plateau: reduce it when a metric of the evaluations stops improving",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
    warmup_steps: int = setting(
        0,
        ge=0,
        description="steps in which the rate rises linearly from 0",
        effect=Effect.TRAINING,
        privacy=SAFE,
        limit=ANY,
    )
    step_size: int = setting(
        100,
        ge=1,
        description="step: steps between two reductions",
        effect=Effect.TRAINING,
        privacy=SAFE,
        used_with={"schedule.name": ("step",)},
        limit=ANY,
    )
    gamma: float = setting(
        0.1,
        gt=0.0,
        le=1.0,
        description="step, plateau: factor of each reduction",
        effect=Effect.TRAINING,
        privacy=SAFE,
        used_with={"schedule.name": ("step", "plateau")},
    )
    final_factor: float = setting(
        0.0,
        ge=0.0,
        le=1.0,
        description="linear, cosine, warmup_stable_decay: fraction of the rate that remains at the last step; plateau: "
        "the smallest fraction",
        effect=Effect.TRAINING,
        privacy=SAFE,
        used_with={"schedule.name": ("linear", "cosine", "warmup_stable_decay", "plateau")},
    )
    decay_steps: int = setting(
        0,
        ge=0,
        description="warmup_stable_decay: steps of the decay; 0: a tenth of all",
        effect=Effect.TRAINING,
        privacy=SAFE,
        used_with={"schedule.name": ("warmup_stable_decay",)},
        limit=ANY,
    )
    metric: str = setting(
        "loss",
        description="plateau: the metric that is watched",
        effect=Effect.TRAINING,
        privacy=SAFE,
        used_with={"schedule.name": ("plateau",)},
    )
    mode: Literal["auto", "min", "max"] = setting(
        "auto",
        description="plateau: whether less or more is better; auto: by the name of the metric",
        effect=Effect.TRAINING,
        privacy=SAFE,
        used_with={"schedule.name": ("plateau",)},
    )
    patience: int = setting(
        10,
        ge=0,
        description="plateau: evaluations without improvement that are tolerated",
        effect=Effect.TRAINING,
        privacy=SAFE,
        used_with={"schedule.name": ("plateau",)},
        limit=ANY,
    )
    scale_lr: Literal["none", "linear"] = setting(
        "none",
        description="linear: multiply optimizer.lr by the number of ranks that read batches",
        effect=Effect.TRAINING,
        privacy=SAFE,
    )
