"""`MetricMonitor`: watches the results of a job for the best checkpoint, for plateaus and for early stopping."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from math import isfinite, isnan, nan
from typing import Any

from hpctrain.base.formatting import listed
from hpctrain.base.notes import warning
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.job.describe import with_effect
from hpctrain.job.sections.facts import Effect
from hpctrain.job.settings import Schedule, Training
from hpctrain.run.run import Run
from hpctrain.run.saving.keep_best import BestCheckpoint
from hpctrain.run.start.decision import StartKind
from hpctrain.run_dir.status import read_status
from hpctrain.train.patience import Plateaus


class MetricMonitor:
    """All ranks create one, and call its methods.

    Attributes:
        early_stop: the entry `early_stopping` of the summary, if that has ended the run.
    """

    def __init__(
        self,
        run: Run,
        training: Training,
        schedule: Schedule,
        names: Collection[str],
        terms: Collection[str],
        test_fingerprint: str,
    ) -> None:
        """Raises SettingsError for a watched metric that is not among the `names`. `terms`: those of the loss."""
        self._run, checkpoint = run, run.settings.checkpoint
        self.changes = MetricChanges(run, training, test_fingerprint)
        self.best: BestCheckpoint | None = None
        if checkpoint.keep_best:
            if checkpoint.keep_best.removeprefix("test_") == "loss":
                test_fingerprint += self.changes.of_loss
            if checkpoint.keep_best.removeprefix("test_") in training.metrics:
                test_fingerprint += training.positive_class  # the F1 of the other class cannot be compared
            self.best = BestCheckpoint(checkpoint, run.run_dir, run.world.comm, names, terms, test_fingerprint)
            run.step_end.watch_best(self.best)
        self.plateaus = Plateaus(training, schedule, names, terms)
        watched = self.plateaus.watched + ([self.best.metric.name] if self.best else [])
        self.logged = LoggedFigures(run, [name for name in watched if name not in names])
        self.early_stop: Mapping[str, Any] = {}

    @property
    def is_watching(self) -> bool:
        """Whether any metric is watched."""
        return bool(self.best or self.plateaus)

    def after_evaluation(self, *, is_regular: bool, is_last: bool) -> None:
        """Count it, and save if it is the best or stops the run. `is_regular`: a longer run would make it too."""
        run = self._run
        # Only rank 0 may know all training samples.
        figures = run.world.comm.gather_objects(self._known_figures())[0]
        if is_regular and not is_last:  # after the last step, a longer run counts it when it starts
            if note := self.plateaus.add(run.num_steps, figures):
                run.note(note)
            self.early_stop = self.plateaus.early_stop()
        if self.best:
            run.step_end.keep_if_best(figures.get(self.best.metric.name, nan), is_extra=not is_regular)
        if stop := self.early_stop:
            run.step_end.save()
            run.note(
                f"early stopping after step {run.num_steps:,}: {stop['metric']} has not improved since step "
                f"{stop['step']:,}; to go on, set training.early_stopping.patience={stop['since'] + 1} or more"
            )

    def _known_figures(self) -> dict[str, float]:
        """A metric that has failed must not use up the patience, as that of a model whose loss is NaN does."""
        figures = {name: value for name, value in self._run.final.items() if name not in self.logged.names}
        figures.update(self.logged.current())
        if isnan(figures.get("test_loss", 0.0) + figures.get("train_loss", 0.0)):
            return figures
        return {name: value for name, value in figures.items() if not isnan(value)}

    def state(self) -> CheckpointState:
        """Its entries in a checkpoint."""
        return {**self.plateaus.state(), **self.logged.state(), **self.changes.state()}

    def load(self, state: CheckpointState) -> None:
        """Restore them."""
        self.plateaus.load(state)
        self.logged.load(state)

        metrics = sorted({name for name in self.plateaus.watched if not self.changes.is_comparable(name)})
        if not metrics:
            return
        if self._is_only_scored():
            self.plateaus.stay_stopped(self._run.num_steps)
        else:
            self.plateaus.forget(metrics)
            self._run.note(f"the patience for {listed(metrics)} begins again: earlier values measured something else")

    def _is_only_scored(self) -> bool:
        """Whether the run has stopped early, and only gets other validation data. Then it stays finished."""
        run = self._run
        if run.loaded.start.kind is not StartKind.FINISHED:
            return False
        if any(name.startswith("training.") for name in run.loaded.changes):
            return False
        return "early_stopping" in run.session.world.ranks.once(lambda: read_status(run.run_dir).summary or {})


class MetricChanges:
    """Which metrics measure something else than they did before the run was resumed.

    Attributes:
        comparable_after: the last step before the validation data or the loss were changed; 0 if they never were.
        of_loss: a text that grows with each change of the loss.
    """

    def __init__(self, run: Run, training: Training, test_fingerprint: str) -> None:
        state = run.checkpoint.state if run.checkpoint else {}
        step = run.checkpoint.step if run.checkpoint else 0
        recorded = state.get("run", {}).get("record", {}).get("training", {})
        changed = {name for name, value in training.model_dump().items() if recorded.get(name, value) != value}

        if state.get("test_data"):
            self._has_other_data = state["test_data"] != test_fingerprint
        else:  # a private run and early releases have no fingerprint
            self._has_other_data = bool(state) and "data.test_path" in run.loaded.changes
        self.comparable_after: int = step if self._has_other_data else state.get("comparable_after", 0)
        self.of_loss: str = state.get("loss_changes", "")

        self._redefined: set[str] = set()
        if any(f"training.{key}" in with_effect(Effect.LOSS) for key in changed):
            self._redefined.add("loss")
            self.comparable_after = step
            self.of_loss += f"@{step}"
        if "positive_class" in changed:
            self._redefined.update(training.metrics)

    def is_comparable(self, metric: str) -> bool:
        """Whether its values can be compared with those before the loaded checkpoint."""
        if self._has_other_data and not metric.startswith("train_"):
            return False
        return metric.partition("_")[2] not in self._redefined

    def state(self) -> CheckpointState:
        """The entries for a checkpoint."""
        if not self.comparable_after:
            return {}
        return {"comparable_after": self.comparable_after, "loss_changes": self.of_loss}


class LoggedFigures:
    """The watched figures that callbacks pass to `run.log`: those of rank 0. Each counts only at its own step.

    Attributes:
        called_step: the last step whose evaluation the callbacks have got. Its checkpoint may be written afterwards,
            and a resumed run must then not call them again.
    """

    def __init__(self, run: Run, names: Sequence[str]) -> None:
        self._run = run
        self.names = names
        self.called_step = -1
        self._missed: set[str] = set()

    def current(self) -> dict[str, float]:
        """The watched figures of this step."""
        return {name: self._run.final[key] for name, key in self._keys().items()}

    def _keys(self) -> dict[str, str]:
        run = self._run
        return {
            name: key
            for name in self.names
            for key in (f"test_{name}", name)
            if run.step_end.result_steps.get(key) == run.num_steps
        }

    def note_missing(self) -> None:
        """Say once for each figure that an evaluation lacks it, since its name may be misspelt."""
        for name in sorted({*self.names} - {*self.current()} - self._missed):
            self._missed.add(name)
            self._run.note(
                warning(
                    "metric-not-logged",
                    f'the job watches "{name}", which was not logged at step {self._run.num_steps:,}: such evaluations '
                    f"do not count. It has {', '.join(self._run.final)}",
                )
            )

    def state(self) -> CheckpointState:
        """The entry for a checkpoint."""
        if not self.names:
            return {}
        final = self._run.final
        values = {key: final[key] for key in self._keys().values() if isfinite(final[key])}
        return {"logged": {"values": values, "called_step": self.called_step}}

    def load(self, state: CheckpointState) -> None:
        """Restore the figures of the step at which the run is resumed."""
        if entry := state.get("logged"):
            self.called_step = entry["called_step"]
            self._run.final.update(entry["values"])
            self._run.step_end.result_steps.update(dict.fromkeys(entry["values"], self._run.num_steps))
