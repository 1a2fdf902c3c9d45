"""Exports of metrics to other programs. The library of each program is imported only if it is used."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from importlib.util import find_spec
from typing import Any

from hpctrain.errors import EnvironmentProblem
from hpctrain.job.settings import Run
from hpctrain.run.reporters.metric_lines import NoteOnce
from hpctrain.run.reporters.reporter import Reporter
from hpctrain.run_dir.run_dir import RunDir

_NEEDED = {
    "tensorboard": ("tensorboardX", "hpctrain[live]"),
    "mlflow": ("mlflow", "hpctrain[mlflow]"),
    "prometheus": ("prometheus_client", "hpctrain[live]"),
    "wandb": ("wandb", "hpctrain[wandb]"),
}


def check_installed(kinds: Sequence[str]) -> None:
    """Raise EnvironmentProblem if an entry of run.metrics_to needs a package that is not installed. Imports nothing."""
    for kind in kinds:
        module, extra = _NEEDED[kind]
        if find_spec(module) is None:
            raise EnvironmentProblem(f'run.metrics_to contains "{kind}", which needs {module}: pip install "{extra}"')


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
