"""Where the time of a run with kills went, from the steps of its rank 0."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import NamedTuple

PARTS = ("first start", "detection", "restarts", "lost steps", "saves", "slower steps")


class TimedStep(NamedTuple):
    """Forward, backward and update, by the monotonic clock."""

    pid: int
    number: int
    began: float
    ended: float


class Kill(NamedTuple):
    """When a rank was killed, and when all had ended."""

    sent: float
    ended: float


def lost_time(launched: float, steps: Sequence[TimedStep], kills: Sequence[Kill]) -> dict[str, float]:
    """Seconds of `PARTS`. With the steps that count, at the median time, they add up to the end of the last step."""
    lost, counted = dict.fromkeys(PARTS, 0.0), [steps[0]]
    lost["first start"] = steps[0].began - launched
    restarts = [after for before, after in pairwise(steps) if before.pid != after.pid]
    kill_before = dict(zip(restarts, kills, strict=True))
    for before, step in pairwise(steps):
        if kill := kill_before.get(step):
            sent = max(kill.sent, before.ended)
            lost["lost steps"] += sent - before.ended
            lost["detection"] += kill.ended - sent
            lost["restarts"] += step.began - kill.ended
        else:
            lost["saves"] += step.began - before.ended
        while counted and counted[-1].number >= step.number:
            repeated = counted.pop()
            lost["lost steps"] += repeated.ended - repeated.began
        counted.append(step)
    seconds = [step.ended - step.began for step in counted]
    lost["slower steps"] = sum(seconds) - len(seconds) * median(seconds)
    return lost
