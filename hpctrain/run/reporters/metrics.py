"""metrics.jsonl: how a run went, one JSON object a line, for the user's own scripts.

A logged step (seconds and samples_per_second are those since the line before; bytes are those of rank 0
since the run began; epochs count from 0):

    {"step": 120, "epoch": 5, "loss": 0.0812, "accuracy": 0.97, "learning_rate": 0.001, "samples_per_second": 1934.0,
     "seconds": {"compute": 0.021, "communication": 0.004, "optimizer": 0.002, "data": 0.001, "other": 0.001},
     "bytes_sent": 18374656}

A `task.kind` with texts adds "real_tokens_per_second": the tokens of all ranks, without padding.

An evaluation:

    {"step": 138, "epoch": 5, "test_loss": 0.0912, "test_accuracy": 0.967}

with more numbers if a loss has other metrics (here with the prefix "test_"), or if a strategy reports some, e.g.
"consensus_distance". The values of `run.step` are in the lines of steps; each `run.log` is a line like an evaluation.
Only the line of a step has the key "loss", which is null if a script passes none.

A number that is not finite is null. A regression has no accuracy.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, TextIO

from hpctrain.base.whole_file import finite, whole_file, why_not_written
from hpctrain.errors import HpctrainError
from hpctrain.run.reporters.metric_lines import MetricLines
from hpctrain.run.reporters.reporter import EvaluationRecord, RunInfo, StepRecord

_ENCODER = json.JSONEncoder(allow_nan=False)


class Metrics(MetricLines):
    """Writes a line for every `log_every`-th step, the last one, and each evaluation, and flushes the file each time.

    A resumed run continues the file: lines after the step of its checkpoint are removed first, so that each step
    appears once. An evaluation at that step stays, unless it is repeated. Any other run starts a new file.

    Raises HpctrainError if the file cannot be written.
    """

    def __init__(self, path: Path, log_every: int, *, writes_null_accuracy: bool = True) -> None:
        super().__init__(log_every)
        self._optional = () if writes_null_accuracy else ("accuracy", "test_accuracy")
        self._path = path
        self._file: TextIO | None = None
        self._first_step = 0

    def on_start(self, info: RunInfo) -> None:
        """Remove lines that this run will write again, and open the file."""
        super().on_start(info)
        self._first_step = info.first_step
        self._open(lambda line: line["step"] <= info.first_step)

    def _open(self, condition: Callable[[Mapping[str, Any]], bool]) -> None:
        """With the lines that fulfil the condition."""
        try:
            lines = filter(condition, read_metrics(self._path))
            with whole_file(self._path) as file:
                file.writelines(f"{json.dumps(line)}\n".encode() for line in lines)
            self._close()
            self._file = open(self._path, "a", encoding="utf-8", buffering=1)  # noqa: SIM115 - on_end closes it
        except OSError as error:
            raise self._failure(error) from error

    def keep_step(self, record: StepRecord) -> None:
        """Write the step if it is due."""
        super().on_step(record)

    def on_step(self, record: StepRecord) -> None:
        """Does nothing: `keep_step` has written it."""

    def on_evaluate(self, record: EvaluationRecord) -> None:
        """Write the evaluation, unless an earlier run has written the same before it ended."""
        if record.step == self._first_step:
            self._open(lambda line: "loss" in line or line["step"] < record.step or not line.keys() & record.metrics)
        super().on_evaluate(record)

    def on_end(self, summary: Mapping[str, Any]) -> None:
        """Write the last step of a run that was stopped between two lines, and close the file."""
        if self._file is None:
            return
        super().on_end(summary)
        self._close()

    def _close(self) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError):  # every line is in the file already
                self._file.close()
        self._file = None

    def write(self, line: Mapping[str, Any]) -> None:
        """Add a line to the file."""
        assert self._file is not None, "on_start comes first"
        line = {name: value for name, value in line.items() if value is not None or name not in self._optional}
        try:
            text = _ENCODER.encode(line)
        except ValueError:  # rare, and looking at each number takes longer than writing the line
            text = _ENCODER.encode(finite(line))
        try:
            self._file.write(text + "\n")
        except OSError as error:
            raise self._failure(error) from error

    def _failure(self, error: OSError) -> HpctrainError:
        return HpctrainError(f"cannot write {self._path}: {why_not_written(error, self._path)}")


def read_metrics(path: Path) -> Iterator[dict[str, Any]]:
    """Every complete line of a metrics.jsonl, one at a time; none if there is no file.

    A line that a killed run left incomplete is skipped.
    """
    if path.exists():
        with path.open(encoding="utf-8", errors="replace") as file:
            yield from filter(None, map(line_of, file))


def line_of(text: str) -> dict[str, Any] | None:
    """The content of one line of a metrics.jsonl; None if it is incomplete."""
    try:
        line = json.loads(text)
    except ValueError:
        return None
    return line if isinstance(line, dict) and isinstance(line.get("step"), int) else None
