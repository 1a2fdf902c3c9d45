"""Metrics and settings for Weights & Biases: one run there for each run directory.

Its library sends them from a process of its own, and reads WANDB_MODE, WANDB_PROJECT, WANDB_API_KEY and so on itself.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from secrets import token_hex
from typing import Any

from hpctrain.base.whole_file import read_json_object, write_json
from hpctrain.launch.environment import prepare_wandb
from hpctrain.run.reporters.metric_lines import MetricLines, NoteOnce, scalars
from hpctrain.run.reporters.reporter import RunInfo
from hpctrain.services.exporters.credentials import in_a_line, public_settings

_PRIVATE = {"console": "off", "x_disable_meta": True, "disable_git": True}
"""W&B would record the output, the command line and the addresses of git, which may contain credentials."""
_TIMEOUTS = {"login_timeout": 30.0, "init_timeout": 30.0, "finish_timeout": 30.0}  # all ranks wait meanwhile
_KEY = re.compile(r"[\w-]{40,}")


class WeightsAndBiases(MetricLines):
    """Logs the lines of metrics.jsonl. `home` has the files of the library, and the id with which a run goes on."""

    def __init__(self, home: Path, settings: Mapping[str, Any], log_every: int, note: NoteOnce) -> None:
        super().__init__(log_every)
        self._home, self._settings, self._note = home, settings, note
        self._run: Any = None

    @contextmanager
    def _noting_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # no error of the service or its library may end training
            self._note(f"Weights & Biases gets no metrics, training continues: {_KEY.sub('...', in_a_line(error))}")

    def on_start(self, info: RunInfo) -> None:
        """Begin the run, or go on with that of an earlier start."""
        super().on_start(info)
        with self._noting_errors():
            given = prepare_wandb()
            wandb, kept = import_module("wandb"), read_json_object(self._home / "run.json") or {}
            run_id = str(given.get("id") or kept.get("run_id") or token_hex(6))
            self._home.mkdir(exist_ok=True)
            write_json(self._home / "run.json", {"run_id": run_id})
            self._run = wandb.init(
                id=run_id,
                project=given.get("project") or info.name,
                name=given.get("name") or info.run_dir.name,
                dir=self._home.parent,
                config=dict(public_settings(self._settings)),
                allow_val_change=True,
                resume=None if given.get("mode") in ("offline", "dryrun") else "allow",
                reinit="create_new",
                settings=wandb.Settings(**_PRIVATE, **_TIMEOUTS),
            )
            # W&B's own step cannot go back, but a run that was killed repeats the steps since its checkpoint.
            self._run.define_metric("*", step_metric="step")

    def write(self, line: Mapping[str, Any]) -> None:
        """Pass a line to the library."""
        if self._run is not None:
            with self._noting_errors():
                self._run.log({**scalars(line), "step": line["step"]})

    def on_end(self, summary: Mapping[str, Any]) -> None:
        """With the status of the run."""
        super().on_end(summary)
        run, self._run, status = self._run, None, summary.get("status")
        if run is not None:
            with self._noting_errors():
                if status == "preempted":
                    run.mark_preempting()
                run.summary.update({f"final/{name}": value for name, value in summary.get("final", {}).items()})
                run.finish(exit_code=int(status != "completed"))
