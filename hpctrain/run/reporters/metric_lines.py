"""The lines that describe a run: one for each logged step, one for each evaluation.

metrics.jsonl contains them unchanged; dashboards get the same numbers with the names given by `scalars`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import isnan
from typing import Any

from hpctrain.job.metrics import METRICS
from hpctrain.run.reporters import rates
from hpctrain.run.reporters.metric_curves import OF_EVERY_STEP, is_step
from hpctrain.run.reporters.reporter import EndedStep, EvaluationRecord, Reporter, RunInfo, StepRecord

_NAMES = {
    "loss": "train/loss",
    "accuracy": "train/accuracy",
    "test_loss": "test/loss",
    "test_accuracy": "test/accuracy",
}


class MetricLines(Reporter):
    """Makes a line for every `log_every`-th step, the last step, and each evaluation. Subclasses write them.

    Seconds and samples_per_second of a step are means since the previous line.
    """

    writes_results = True
    needs_every_step = False

    def __init__(self, log_every: int) -> None:
        self._log_every = log_every
        self._last_step = 0
        self._newest: StepRecord | None = None
        self._since_line = rates.Totals()

    def write(self, line: Mapping[str, Any]) -> None:
        """Write a line, whose content is described in metrics.py."""
        raise NotImplementedError

    def on_start(self, info: RunInfo) -> None:
        """Save which step is the last."""
        self._last_step = info.total_steps

    def add_skipped(self, steps: Sequence[EndedStep]) -> None:
        """Count them for the rates of the next line."""
        self._since_line.add_all(steps)

    def on_step(self, record: StepRecord) -> None:
        """Write the step if it is due."""
        self._since_line.add(record)
        if record.step % self._log_every == 0 or record.step == self._last_step:
            self._write_step(record)
            self._newest = None
        else:
            self._newest = record

    def on_evaluate(self, record: EvaluationRecord) -> None:
        """Write the evaluation."""
        self.write({"step": record.step, "epoch": record.epoch, **record.metrics})

    def on_end(self, summary: Mapping[str, Any]) -> None:
        """Write the last step of a run that was stopped between two lines."""
        if self._newest is not None:
            self._write_step(self._newest)
            self._newest = None

    def _write_step(self, record: StepRecord) -> None:
        since, self._since_line = self._since_line, rates.Totals()
        self.write(
            {
                "step": record.step,
                "epoch": record.epoch,
                "loss": record.loss if record.has_loss else None,
                "accuracy": record.accuracy,
                **({} if record.epsilon is None else {"epsilon": record.epsilon}),
                **record.more,
                "learning_rate": None if isnan(record.learning_rate) else record.learning_rate,
                "samples_per_second": since.samples_per_second() if since.samples else None,
                **({"real_tokens_per_second": since.tokens_per_second()} if since.tokens else {}),
                "seconds": since.mean_seconds(),
                "bytes_sent": record.bytes_sent,
            }
        )


class NoteOnce:
    """Reports only the first problem of an export: training continues without the export."""

    def __init__(self, note: Callable[[str], None]) -> None:
        self._note = note
        self._has_noted = False

    def __call__(self, problem: str) -> None:
        """Report the problem, if it is the first."""
        if not self._has_noted:
            self._has_noted = True
            self._note(problem)


def scalars(line: Mapping[str, Any]) -> dict[str, float]:
    """The numbers of a line with the names used in dashboards: "train/loss", "test/accuracy", "seconds/compute".

    The step and numbers that are missing, such as the accuracy of a regression, are omitted.
    """
    found: dict[str, float] = {}
    for key, value in line.items():
        if isinstance(value, Mapping):
            found |= {f"{key}/{part}": float(number) for part, number in value.items()}
        elif key != "step" and value is not None:
            found[_NAMES.get(key) or _name_of(key, of_step=is_step(line))] = float(value)
    return found


def _name_of(key: str, *, of_step: bool) -> str:
    """A script may use the same name in `run.step` and in `run.log`: these must not be one curve."""
    name = key.removeprefix("test_")
    if key in OF_EVERY_STEP or name in METRICS:
        return key
    return f"train/{key}" if of_step else key if name == key else f"test/{name}"
