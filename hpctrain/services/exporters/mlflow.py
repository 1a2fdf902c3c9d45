"""Metrics and settings for MLflow: one run of a tracking server for each run directory.

A separate thread sends them, and only this thread waits for the server. If the server cannot be reached, the newest
data are kept in memory, and training continues.
"""

from __future__ import annotations

import json
import re
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

from hpctrain.base.whole_file import write_json
from hpctrain.job.describe import written
from hpctrain.job.inherit import OF_ONE_START
from hpctrain.launch.environment import prepare_mlflow
from hpctrain.run.reporters.metric_lines import MetricLines, NoteOnce, scalars
from hpctrain.run.reporters.reporter import RunInfo, StepRecord
from hpctrain.services.exporters.credentials import in_a_line, public_settings

_STATUSES = {"completed": "FINISHED", "preempted": "KILLED"}  # MLflow's words; any other end is FAILED
_SECONDS = 2.0  # interval between two messages to the server
_SECONDS_OF_PATIENCE = 30.0  # interval after a failed message
_SECONDS_AT_THE_END = 5.0  # maximum time that all ranks wait for the last message
_MOST_LINES = 10_000  # maximum number of waiting lines
_LINES_AT_ONCE, _PARAMETERS_AT_ONCE = 50, 100  # a server takes 1000 metrics and 100 parameters in one request
_LONGEST_PARAMETER = 500
_NOT_IN_NAMES = re.compile(r"[^\w./ -]")  # MLflow would refuse the whole message


class Mlflow(MetricLines):
    """Sends the lines of metrics.jsonl to MLflow, with the settings as parameters.

    The destination is set by MLflow's own variables (MLFLOW_TRACKING_URI, MLFLOW_EXPERIMENT_NAME, credentials). Without
    them it is a store in `home`, which also keeps the id of the run, so that a resumed run continues the same run of
    MLflow.
    """

    def __init__(self, home: Path, settings: Mapping[str, Any], log_every: int, note: NoteOnce) -> None:
        super().__init__(log_every)
        self._sender = Sender(home, dict(parameters(settings)))
        self._note = note

    def on_start(self, info: RunInfo) -> None:
        """Start the sender."""
        super().on_start(info)
        self._sender.begin(info.name, info.run_dir.name)

    def on_step(self, record: StepRecord) -> None:
        """Pass the step to the sender if it is due; report errors of the sender."""
        super().on_step(record)
        self._note_problem()

    def write(self, line: Mapping[str, Any]) -> None:
        """Pass a line to the sender."""
        self._sender.put(line)

    def on_end(self, summary: Mapping[str, Any]) -> None:
        """Pass the rest to the sender, with the status of the run."""
        super().on_end(summary)
        self._sender.end(_STATUSES.get(str(summary.get("status")), "FAILED"))
        self._note_problem()

    def _note_problem(self) -> None:
        if self._sender.problem:
            self._note(f"MLflow cannot be reached, training continues: {self._sender.problem}")


class Sender:
    """The thread that sends to the server.

    Attributes:
        problem: why the last message did not arrive; empty if it did.
    """

    def __init__(self, home: Path, settings: Mapping[str, str]) -> None:
        self.problem = ""
        self._home = home
        self._settings = list(settings.items())  # settings not sent yet
        self._name, self._run_name = "", ""
        self._lines: deque[tuple[int, Mapping[str, Any]]] = deque(maxlen=_MOST_LINES)
        self._mlflow: Any = None
        self._client: Any = None
        self._run_id = ""
        self._status = ""
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._run, name="hpctrain mlflow", daemon=True)

    def begin(self, experiment: str, run_name: str) -> None:
        """Open the run, in this experiment unless a variable names another, and start to send."""
        self._name, self._run_name = experiment, run_name
        prepare_mlflow()
        try:
            # the import takes two seconds, which in the thread would slow down the first steps
            self._mlflow = import_module("mlflow")
        except ImportError as error:
            self.problem = in_a_line(error)
        else:
            self._thread.start()

    def put(self, line: Mapping[str, Any]) -> None:
        """Queue a line."""
        self._lines.append((round(time.time() * 1000), line))

    def end(self, status: str) -> None:
        """Send the remaining lines and MLflow's status; does not wait if an earlier attempt has failed."""
        if not self._thread.ident:
            return
        self._status = status
        self._wake.set()
        self._thread.join(0.0 if self.problem else _SECONDS_AT_THE_END)
        if self._thread.is_alive() and not self.problem:
            self.problem = "it does not answer, and the end of the run may be missing there"

    def _run(self) -> None:
        pause = 0.0
        while True:
            self._wake.wait(pause)
            self._wake.clear()
            status = self._status
            try:
                self._send()
                if status:
                    self._client.set_terminated(self._run_id, status)
                self.problem, pause = "", _SECONDS
            except Exception as error:  # no error of the server or its client may end training
                self.problem, pause = in_a_line(error), _SECONDS_OF_PATIENCE
            if status:
                return

    def _send(self) -> None:
        if not self._run_id:
            self._open()
        entities = self._mlflow.entities
        while self._settings:
            some = [entities.Param(key, value) for key, value in self._settings[:_PARAMETERS_AT_ONCE]]
            self._client.log_batch(self._run_id, params=some)
            del self._settings[: len(some)]
        while self._lines:
            lines = [self._lines[place] for place in range(min(len(self._lines), _LINES_AT_ONCE))]
            metrics = [
                entities.Metric(_NOT_IN_NAMES.sub("_", name), value, moment, line["step"])
                for moment, line in lines
                for name, value in scalars(line).items()
            ]
            self._client.log_batch(self._run_id, metrics=metrics)
            sent = set(map(id, lines))  # some may have been dropped meanwhile
            while self._lines and id(self._lines[0]) in sent:
                self._lines.popleft()

    def _open(self) -> None:
        """Find the earlier run of this directory, or create one."""
        store = None if self._mlflow.is_tracking_uri_set() else (self._home / "store").resolve().as_uri()
        self._client = self._mlflow.MlflowClient(store)
        if kept := self._kept():
            try:
                self._client.update_run(kept, status="RUNNING")
                self._tag_changes(kept)
                self._run_id = kept
                self._settings.clear()  # they exist already, and may not be changed
                return
            except self._mlflow.exceptions.MlflowException as error:
                if error.error_code != "RESOURCE_DOES_NOT_EXIST":
                    raise  # otherwise it is another server than before
        self._make()

    def _tag_changes(self, run_id: str) -> None:
        """The present values of the settings that differ from the parameters."""
        recorded = self._client.get_run(run_id).data
        for name, value in self._settings:
            if name not in OF_ONE_START and recorded.tags.get(name, recorded.params.get(name)) != value:
                self._client.set_tag(run_id, name, value)

    def _make(self) -> None:
        name = self._mlflow.environment_variables.MLFLOW_EXPERIMENT_NAME.get() or self._name
        found = self._client.get_experiment_by_name(name)
        experiment = found.experiment_id if found else self._client.create_experiment(name)
        self._run_id = self._client.create_run(experiment, run_name=self._run_name).info.run_id
        self._home.mkdir(exist_ok=True)
        write_json(self._home / "run.json", {"run_id": self._run_id})

    def _kept(self) -> str:
        try:
            return str(json.loads((self._home / "run.json").read_text(encoding="utf-8"))["run_id"])
        except (OSError, ValueError, KeyError, TypeError):
            return ""


def parameters(settings: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """The settings of a job as parameters of MLflow, "section.key" and text."""
    for name, value in public_settings(settings):
        yield name, (value if isinstance(value, str) else written(value))[:_LONGEST_PARAMETER]
