"""Exports of metrics to other programs. The library of each program is imported only if it is used."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from hpctrain.job.settings import Run
from hpctrain.run.reporters.metric_lines import NoteOnce
from hpctrain.run.reporters.reporter import Reporter
from hpctrain.run.run_state import RunState
from hpctrain.run.service import Service
from hpctrain.run_dir.run_dir import RunDir


class Exporters(Service):
    """Adds the reporters of run.metrics_to."""

    def __init__(self, run: RunState) -> None:
        self._run = run

    def with_reporters(self, reporters: Sequence[Reporter], settings: Mapping[str, Any]) -> Sequence[Reporter]:
        """See `Service`."""
        run = self._run
        return (*reporters, *exports(run.settings.run, settings, run.run_dir, run.note))


def exports(run: Run, settings: Mapping[str, Any], run_dir: RunDir, note: Callable[[str], None]) -> list[Reporter]:
    """The reporters for run.metrics_to. Each calls `note` once if it cannot write. Rank 0.

    `settings`: a table for each section, which MLflow and W&B record as the parameters of the run.
    """

    def tensorboard() -> Reporter:
        from hpctrain.services.exporters.tensorboard import TensorBoard

        return TensorBoard(run_dir.tensorboard, run.log_every, NoteOnce(note))

    def mlflow() -> Reporter:
        from hpctrain.services.exporters.mlflow import Mlflow

        return Mlflow(run_dir.mlflow, settings, run.log_every, NoteOnce(note))

    def prometheus() -> Reporter:
        from hpctrain.services.exporters.prometheus import Prometheus

        return Prometheus(run_dir.prometheus, run.log_every, NoteOnce(note))

    def wandb() -> Reporter:
        from hpctrain.services.exporters.wandb import WeightsAndBiases

        return WeightsAndBiases(run_dir.wandb, settings, run.log_every, NoteOnce(note))

    makers = {"tensorboard": tensorboard, "mlflow": mlflow, "prometheus": prometheus, "wandb": wandb}
    return [makers[kind]() for kind in dict.fromkeys(run.metrics_to)]
