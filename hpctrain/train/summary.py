"""What the header and summary.json say about a job, besides what they say about any run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from hpctrain.comm.operation import Op
from hpctrain.parallel.memory import is_torch
from hpctrain.run.reporters.reporter import RunInfo
from hpctrain.run.summary import facts_of_world, summary_of_model
from hpctrain.run.timing.pipeline_bubble import Bubble
from hpctrain.train.trainer import Trainer


def run_info(trainer: Trainer, notes: tuple[str, ...]) -> RunInfo:
    """The facts about a run that are known before its first step. `notes` are for the user. All ranks."""
    run, num_weights = trainer.run, trainer.synchronizer.state.num_weights()
    slowest = run.world.all_reduce(np.array([*run.startup.seconds.values()]), Op.MAX).tolist()
    return RunInfo(
        name=run.name,
        run_dir=run.dir,
        device=trainer.engine.device,
        model=f"{trainer.model_name}, {num_weights:,} weights, {trainer.numbers}",
        num_weights=num_weights,
        levers=trainer.engine.levers,
        batch_norm=trainer.engine.batch_norm.header,
        products=_own_products(trainer),
        data=trainer.data.summary,
        inputs=trainer.data_rows[0],
        validation=trainer.data_rows[1],
        batch_size=trainer.batch_size,
        epochs=-(-trainer.total_steps // trainer.train_loader.batches_per_epoch),
        total_steps=trainer.total_steps,
        first_step=trainer.step,
        notes=notes,
        startup_slowest_seconds=dict(zip(run.startup.seconds, slowest, strict=True)),
        **facts_of_world(run.session.world, trainer.synchronizer),
    )


def _own_products(trainer: Trainer) -> str:
    """Empty, unless built-in layers multiply with another library than torch does."""
    module = trainer.engine.module
    if not is_torch(module) or trainer.engine.device != "cpu":
        return ""
    from hpctrain.nn.torch_matmul import Linear, uses_openblas
    from hpctrain.torch_support.torch_onednn import WIDE

    has_wide_layer = any(isinstance(layer, Linear) and min(layer.weight.shape) >= WIDE for layer in module.modules())
    return "OpenBLAS for large layers, else MKL" if has_wide_layer and uses_openblas() else ""


def job_summary(trainer: Trainer, first_step: int, bubble: Bubble | None) -> dict[str, Any]:
    """The entries of summary.json that `RunReports.end` does not know. All ranks."""
    totals = trainer.run.statistics.totals(trainer.run.world) if trainer.expected else {}
    comparable_after = trainer.monitor.changes.comparable_after
    return {
        **summary_of_model(trainer.synchronizer),
        "epochs": trainer.step / trainer.train_loader.batches_per_epoch,
        "bubble": bubble.summary() if bubble else None,
        **_forecast(trainer, totals, trainer.step - first_step),
        **({"weights_sha256": trainer.weights_sha256} if trainer.weights_sha256 else {}),
        **({"trial_step_seconds": trainer.trial_steps} if trainer.trial_steps else {}),
        **({"ema": trainer.training.ema} if trainer.average else {}),
        **({"early_stopping": trainer.monitor.early_stop} if trainer.monitor.early_stop else {}),
        **({"comparable_after": comparable_after} if comparable_after else {}),
        **(trainer.balance.report() if trainer.balance else {}),
        **({"error": str(trainer.stops.read_error)} if trainer.stops.read_error else {}),
    }


def _forecast(trainer: Trainer, totals: Mapping[str, Any], num_steps: int) -> Mapping[str, Any]:
    """The entries `forecast` and `block_costs` of summary.json; None if the model was not timed.

    The forecast for a step is compared with the median of `num_steps` steps, or with their mean for strategies that
    average only in some steps.
    """
    step = trainer.expected
    if step is None:
        return {"forecast": None, "block_costs": None}
    from hpctrain.costs.strategy import AVERAGE_NOW_AND_THEN
    from hpctrain.train.forecast.step_forecast import timed_model

    measured = totals["step_seconds"]["median"]
    if trainer.parallel.strategy in AVERAGE_NOW_AND_THEN and num_steps:
        measured = totals["train_seconds"] / num_steps
    return {
        "forecast": {"step_seconds": step.seconds, "interval_seconds": step.interval, "measured_seconds": measured},
        "block_costs": timed_model(trainer.training, step, trainer.plan.world.num_nodes).to_json(),
    }
