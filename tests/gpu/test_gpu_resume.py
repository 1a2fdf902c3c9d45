"""A run that is stopped or killed, and goes on in new processes, ends as an undisturbed one."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest
from gpu_jobs import JOBS, QUIET, results_of, train
from gpu_ranks import LONGEST_SECONDS, GpuRanks, finish, start
from support.run_files import summary
from support.waiting import has_saved

pytestmark = [pytest.mark.gpu, pytest.mark.slow]

STOPPED = 75
ROUNDING = 1e-8  # of float64, since some kernels sum in an order that changes from call to call


def test_a_sharded_job_with_an_lstm_and_dropout(gpus: GpuRanks, tmp_path: Path) -> None:
    run_dir = tmp_path / "stopped"
    settings = "model.factory=gpu_models:RowReader data.source=digits parallel.shard=parameters"
    settings += " training.dtype=float64 training.epochs=100000 schedule.name=constant"
    command = ["-m", "hpctrain.train", *f"{QUIET} {settings} run.device=cuda run.resume=auto".split()]
    command.append(f"run.dir={run_dir}")

    running = start(*command, "checkpoint.every_steps=3", ranks=gpus.size)
    try:
        running.wait_until(has_saved(run_dir), "a checkpoint", LONGEST_SECONDS)
        running.process.send_signal(signal.SIGUSR1)
        finish(running, STOPPED)
    finally:
        running.kill()
    length = f"training.max_steps={summary(run_dir)['steps'] + 4}"
    finish(start(*command, length, ranks=gpus.size))

    expected = gpus.call(train, tmp_path / "undisturbed", f"{settings} {length}")
    assert results_of(run_dir) == pytest.approx(expected, rel=ROUNDING)


def test_deterministic_convolutions_resume_bit_for_bit(gpus: GpuRanks, tmp_path: Path) -> None:
    settings = f"{QUIET} run.device=cuda run.resume=auto schedule.name=constant training.deterministic=true"
    command = ["-m", "hpctrain.train", JOBS / "digits_cnn.toml", *settings.split()]
    for name, steps in ("undisturbed", 6), ("stopped", 3), ("stopped", 6):
        finish(start(*command, f"run.dir={tmp_path / name}", f"training.max_steps={steps}", ranks=gpus.size))
    assert summary(tmp_path / "stopped")["weights_sha256"] == summary(tmp_path / "undisturbed")["weights_sha256"]


@pytest.mark.usefixtures("cupy_library")
def test_a_checkpoint_records_the_rounding_of_tf32_in_cupy(tmp_path: Path) -> None:
    """In a new process, because CuPy keeps its first choice."""
    settings = f"{QUIET} model.engine=cupy training.tf32=true training.max_steps=1 run.dir={tmp_path}/run"
    finish(start("-m", "hpctrain.train", *settings.split(), ranks=1))
    (state,) = tmp_path.glob("run/checkpoints/step-*/state.json")
    assert json.loads(state.read_text())["canary"]["rounding"] == 1e-3
