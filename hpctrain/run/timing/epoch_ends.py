"""`EpochEnds`: times what a run does once an epoch, whether that lies between its steps or inside of one.

An end lasts from the last step of an epoch to the end of the next step, which may wait for new workers of its loader.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from math import inf
from typing import Any

_PROFILED_STEP = 2  # in which a study counts FLOPs


class EpochEnds:
    """Steps are those of this start, from 1.

    Attributes:
        pauses: the seconds of "evaluations" and "saves" since the last step.
        fixed_steps: those of an epoch, for a loop that does not tell its epochs.
    """

    def __init__(self, kept_steps: int) -> None:
        self.pauses: dict[str, float] = {}
        self.fixed_steps = 0
        self._began = 0.0
        self._step = self._epoch = self._num_evaluations = 0
        self._first_step = 1  # of the current epoch
        self._is_first: deque[bool] = deque(maxlen=kept_steps)
        self._intervals: dict[str, float] = {}
        self._totals: dict[str, float] = defaultdict(int)
        self._disturbed_totals: dict[str, float] = defaultdict(int)  # which count only if there are no others
        self._shortest, self._longest = inf, 0.0  # of the ends in `_totals`, with their pauses

    def begin_step(self) -> None:
        """Call it when the last step is recorded."""
        self._began = time.perf_counter()
        self.pauses = {}

    def end_step(self, epoch: int, *, is_disturbed: bool = False) -> None:
        """Call it before a step of this epoch is recorded. `is_disturbed`: see `StepStatistics`."""
        if self.fixed_steps:
            epoch = self._step // self.fixed_steps
        # Evaluations around the first step and after the last say nothing about how often they come.
        if "evaluations" in self.pauses and self._step > 1:
            self._num_evaluations += 1
            self._intervals["steps_per_evaluation"] = self._step / self._num_evaluations
        self._step += 1
        is_first = epoch != self._epoch
        if is_first and self._step > _PROFILED_STEP:
            seconds = time.perf_counter() - self._began
            totals = self._disturbed_totals
            # A profiler only slows an end. One that is much shorter all the same shows that not all do the same work.
            if not is_disturbed or seconds < self._longest / 2:
                totals = self._totals
                self._shortest, self._longest = min(self._shortest, seconds), max(self._longest, seconds)
            totals["count"] += 1
            totals["seconds"] += seconds - sum(self.pauses.values())
            totals["save_seconds"] += self.pauses.get("saves", 0.0)
            self._intervals["steps_per_epoch"] = self._step - self._first_step
        if is_first:
            self._epoch, self._first_step = epoch, self._step
        if not is_disturbed:
            self._is_first.append(is_first)

    def summary(self) -> dict[str, Any]:
        """Its entry in summary.json. "rows" are the first steps of epochs, as negative indices into steps.npz."""
        rows = [row for row, is_first in enumerate(self._is_first, -len(self._is_first)) if is_first]
        totals = {"count": 0, "seconds": 0.0, **(self._totals or self._disturbed_totals)}
        return {**totals, "spread_seconds": max(0.0, self._longest - self._shortest), **self._intervals, "rows": rows}
