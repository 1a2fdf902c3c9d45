"""What the exporters leave after a real launch, read by the libraries of their tools."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from support.run_files import metric_lines


def test_a_job_sends_its_losses_to_tensorboard_and_prometheus(launch: Callable, tmp_path: Path) -> None:
    from prometheus_client.parser import text_string_to_metric_families
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    job = ("model.engine=numpy", "training.max_steps=4", "run.log_every=1", "run.curves=false", f"run.dir={tmp_path}")
    done = launch("python", "-m", "hpctrain.train", *job, "run.metrics_to=[tensorboard,prometheus]", ranks=2)
    assert done.returncode == 0
    losses = [line["loss"] for line in metric_lines(tmp_path) if "loss" in line]
    assert len(losses) == 4

    (event_file,) = tmp_path.rglob("events.out.tfevents.*")
    events = EventAccumulator(str(event_file)).Reload()
    assert [event.value for event in events.Scalars("train/loss")] == pytest.approx(losses)
    gauges = text_string_to_metric_families((tmp_path / "metrics.prom").read_text())
    (last_loss,) = (gauge.samples[0].value for gauge in gauges if gauge.name == "hpctrain_train_loss")
    assert last_loss == pytest.approx(losses[-1])
