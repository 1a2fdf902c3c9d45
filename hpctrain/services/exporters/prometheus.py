"""metrics.prom: the current state of a run, in the format of the textfile collector of Prometheus' node_exporter.

    # HELP hpctrain_train_loss Mean loss of the newest logged batch.
    # TYPE hpctrain_train_loss gauge
    hpctrain_train_loss{job="digits_cnn",run="/scratch/me/runs/digits_cnn/2026-11-21T10-15-30"} 0.0812

prometheus_client writes it in one atomic step, in the text exposition format, version 0.0.4.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpctrain.base.printable import printable
from hpctrain.run.reporters.metric_lines import MetricLines, NoteOnce, scalars
from hpctrain.run.reporters.reporter import RunInfo

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric

_SECONDS = 5.0
"""Minimum interval between two files, because Prometheus reads them less often."""

_STATUSES = ("running", "completed", "preempted", "failed")

_MEANINGS = {
    "steps": "Steps of the whole run.",
    "step": "The newest logged step.",
    "ranks": "Ranks of the job.",
    "last_line_timestamp_seconds": "When the newest line of metrics was written: a run that hangs writes none.",
    "train_loss": "Mean loss of the newest logged batch.",
    "train_accuracy": "Accuracy in the newest logged batch, a share of 1.",
    "test_loss": "Mean loss of the newest evaluation.",
    "test_accuracy": "Accuracy in the newest evaluation, a share of 1.",
    "epoch": "Epoch of the newest line, from 0.",
    "learning_rate": "Learning rate of the newest logged step.",
    "samples_per_second": "Samples of all ranks per second, mean of the steps since the line before.",
}


class Prometheus(MetricLines):
    """Writes the numbers of the newest lines to `path`, at most once every few seconds, and at the end.

    If writing fails, `note` is called once, and training continues; later files are still tried.
    """

    def __init__(self, path: Path, log_every: int, note: NoteOnce) -> None:
        super().__init__(log_every)
        self._path, self._note = path, note
        self._labels: dict[str, str] = {}
        self._values: dict[str, float] = {}
        self._status = "running"
        self._written = 0.0

    def on_start(self, info: RunInfo) -> None:
        """Report that the run has started."""
        super().on_start(info)
        self._labels = {"job": printable(info.name), "run": printable(str(info.run_dir.resolve()))}
        self._values = {"ranks": info.world_size, "step": info.first_step}
        self._values |= {"steps": info.total_steps} if info.total_steps else {}
        self._publish()

    def write(self, line: Mapping[str, Any]) -> None:
        """Save the numbers of a line."""
        moment = {"step": float(line["step"]), "last_line_timestamp_seconds": time.time()}
        self._values |= scalars(line) | moment
        if time.monotonic() - self._written >= _SECONDS:
            self._publish()

    def on_end(self, summary: Mapping[str, Any]) -> None:
        """Report the status of the run."""
        super().on_end(summary)
        self._status = str(summary.get("status", "failed"))
        if self._labels:
            self._publish()

    def collect(self) -> Iterator[Metric]:
        """The metrics in the form that prometheus_client expects of a collector."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        names = list(self._labels)
        here = list(self._labels.values())
        status = GaugeMetricFamily("hpctrain_status", "1 for how the run stands, 0 else.", labels=[*names, "status"])
        for word in _STATUSES:
            status.add_metric([*here, word], word == self._status)
        yield status
        sent = CounterMetricFamily("hpctrain_bytes_sent", "Bytes that rank 0 has sent in collectives.", labels=names)
        if "seconds/other" not in self._values or "bytes_sent" in self._values:  # else its steps do not count them
            sent.add_metric(here, self._values.get("bytes_sent", 0.0))
        yield sent
        seconds = GaugeMetricFamily(
            "hpctrain_step_seconds", "Seconds of a step of rank 0 by section.", labels=[*names, "section"]
        )
        taken = {"status", "step_seconds", "bytes_sent_total"}  # a script's name twice would spoil the whole file
        for name, value in self._values.items():
            group, _, section = name.partition("/")
            if group == "seconds":
                seconds.add_metric([*here, section], value)
            elif name != "bytes_sent":
                word = re.sub(r"\W", "_", name, flags=re.ASCII)
                while word in taken:
                    word += "_"
                taken.add(word)
                meaning = _MEANINGS.get(word, f"The newest {name} of the run's metrics.")
                gauge = GaugeMetricFamily(f"hpctrain_{word}", meaning, labels=names)
                gauge.add_metric(here, value)
                yield gauge
        yield seconds

    def _publish(self) -> None:
        from prometheus_client import CollectorRegistry, write_to_textfile

        registry = CollectorRegistry(auto_describe=False)
        registry.register(self)  # any object with `collect` is a collector
        try:
            write_to_textfile(str(self._path), registry)
        except OSError as error:
            self._note(f"{self._path} is out of date: it cannot be written: {error.strerror}")
        self._written = time.monotonic()
