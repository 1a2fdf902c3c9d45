"""Early stopping and the schedule "plateau": both count the evaluations in which a metric has not improved."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import inf, isfinite
from typing import Any

from hpctrain.checkpoint.state import CheckpointState
from hpctrain.job.metrics import WatchedMetric, watched_metric
from hpctrain.job.sections.training import EarlyStopping
from hpctrain.job.settings import Schedule, Training

_THRESHOLD = 1e-4  # that of torch's ReduceLROnPlateau


@dataclass
class Patience:
    """Counts evaluations without an improvement.

    Attributes:
        absolute, relative: by how much a value must be better than the best one, the second as a fraction of it.
        best: the value of the last improvement; None before the first.
        best_step: its step.
        num_worse: evaluations since then.
        step: of the last one. A continued run may repeat it, and it counts once.
    """

    metric: WatchedMetric
    absolute: float = 0.0
    relative: float = 0.0
    best: float | None = field(default=None, init=False)
    best_step: int = field(default=0, init=False)
    num_worse: int = field(default=0, init=False)
    step: int = field(default=0, init=False)

    def add(self, step: int, figures: Mapping[str, float]) -> None:
        """Count an evaluation, unless it lacks the metric."""
        if step == self.step or self.metric.name not in figures:
            return
        value, self.step = figures[self.metric.name], step
        margin = self.absolute + self.relative * abs(self.best or 0.0)
        if isfinite(value) and (inf if self.best is None else self.metric.gain(value, self.best)) > margin:
            self.best, self.best_step, self.num_worse = value, step, 0
        else:
            self.num_worse += 1

    def state(self) -> dict[str, Any]:
        """For a checkpoint."""
        counts = {name: getattr(self, name) for name in ("best", "best_step", "num_worse", "step")}
        return {"metric": self.metric.name, "mode": self.metric.mode, **counts}

    def load(self, state: Mapping[str, Any]) -> None:
        """With another metric it begins again."""
        if (state.get("metric"), state.get("mode")) == (self.metric.name, self.metric.mode):
            self.best, self.best_step = state["best"], state["best_step"]
            self.num_worse, self.step = state["num_worse"], state["step"]


class Plateaus:
    """What the evaluations of a job decide. All ranks give it the same figures.

    Attributes:
        factor: of the learning rate.
    """

    def __init__(self, training: Training, schedule: Schedule, names: Collection[str], terms: Collection[str]) -> None:
        """Raises SettingsError for a metric that is not among `names`. `terms`: see `watched_metric`."""
        self._schedule, self._stopping = schedule, EarlyStopping(**training.early_stopping)
        self._counts: dict[str, Patience] = {}
        self.factor = 1.0
        if training.early_stopping:
            settings, name = self._stopping, "training.early_stopping"
            metric = watched_metric(f"{name}.metric", settings.metric, f"{name}.mode", settings.mode, names, terms)
            self._counts["early_stopping"] = Patience(metric, absolute=settings.min_delta)
        if schedule.name == "plateau":
            metric = watched_metric("schedule.metric", schedule.metric, "schedule.mode", schedule.mode, names, terms)
            self._counts["plateau"] = Patience(metric, relative=_THRESHOLD)

    @property
    def watched(self) -> list[str]:
        """The names of the metrics."""
        return [count.metric.name for count in self._counts.values()]

    def __bool__(self) -> bool:
        return bool(self._counts)

    def add(self, step: int, figures: Mapping[str, float]) -> str:
        """Count an evaluation; returns a note if the learning rate is reduced."""
        for count in self._counts.values():
            count.add(step, figures)
        plateau, before = self._counts.get("plateau"), self.factor
        if plateau is None or plateau.num_worse <= self._schedule.patience:
            return ""
        plateau.num_worse, self.factor = 0, max(before * self._schedule.gamma, self._schedule.final_factor)
        note = f"{plateau.metric.name} has not improved since step {plateau.best_step:,}"
        return f"{note}: the learning rate is now {self.factor:.3g} of the first" * (self.factor != before)

    def early_stop(self) -> dict[str, Any]:
        """The entry `early_stopping` of the summary if the patience is used up; else empty."""
        count = self._counts.get("early_stopping")
        if count is None or count.num_worse < self._stopping.patience:
            return {}
        return {"metric": count.metric.name, "value": count.best, "step": count.best_step, "since": count.num_worse}

    def state(self) -> CheckpointState:
        """Entries for a checkpoint."""
        state = CheckpointState()
        if count := self._counts.get("early_stopping"):
            state["early_stopping"] = count.state()
        if count := self._counts.get("plateau"):
            state["plateau"], state["lr_factor"] = count.state(), self.factor
        return state

    def forget(self, metrics: Collection[str]) -> None:
        """The counts of these metrics begin again. The learning rate stays as it is."""
        for name, count in self._counts.items():
            if count.metric.name in metrics:
                self._counts[name] = Patience(count.metric, count.absolute, count.relative)

    def stay_stopped(self, step: int) -> None:
        """The run has stopped early at this step, whose evaluation its checkpoint may not have counted yet."""
        if count := self._counts.get("early_stopping"):
            count.step = step
            count.num_worse = max(count.num_worse, self._stopping.patience)

    def load(self, state: Mapping[str, Any]) -> None:
        """From the state of a checkpoint."""
        for name, count in self._counts.items():
            count.load(state.get(name, {}))
        if "plateau" in self._counts:
            self.factor = float(state.get("lr_factor", 1.0))
