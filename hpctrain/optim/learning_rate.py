"""The learning rate of each step as a pure function, so a resumed run needs no state for it."""

from __future__ import annotations

from math import cos, pi
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hpctrain.job.settings import Schedule


def learning_rate(settings: Schedule, base: float, step: int, total_steps: int, num_replicas: int) -> float:
    """The rate at `step`.

    With warm-up the rate rises linearly, from 0 before the first step to its full value at step `warmup_steps - 1`,
    because with large batches the first steps at the full rate can diverge. Warm-up, and scaling the rate with the
    number of ranks if each adds its own batch, follow Goyal et al. 2017, "Accurate, large minibatch SGD".

    Args:
        settings: the section `schedule` of a job.
        base: optimizer.lr.
        step: number of completed steps: 0 for the first step.
        total_steps: of the whole run; the decay ends there.
        num_replicas: number of parts into which a batch is divided, for `scale_lr = "linear"`.
    """
    peak = base * num_replicas if settings.scale_lr == "linear" else base
    warmup = min(1.0, (step + 1) / settings.warmup_steps) if settings.warmup_steps else 1.0
    return peak * warmup * _decay(settings, step, total_steps)


def _decay(settings: Schedule, step: int, total_steps: int) -> float:
    """The learning rate at `step` as a fraction of its peak, without warm-up."""
    if settings.name == "step":
        return settings.gamma ** (step // settings.step_size)
    if settings.name in ("linear", "cosine"):
        # From the end of the warm-up to the last step. The cosine is that of Loshchilov and Hutter 2017, "SGDR".
        begin = max(settings.warmup_steps - 1, 0)
        done = min(1.0, max(0, step - begin) / max(1, total_steps - 1 - begin))
        left = 1 - done if settings.name == "linear" else (1 + cos(pi * done)) / 2
        return settings.final_factor + (1 - settings.final_factor) * left
    if settings.name == "warmup_stable_decay":
        # Hu et al. 2024, "MiniCPM", section 4.2. Until the decay begins, a run can be made longer.
        length = settings.decay_steps or max(1, total_steps // 10)
        left = min(1.0, max(0, total_steps - 1 - step) / length)
        return settings.final_factor + (1 - settings.final_factor) * left
    return 1.0
