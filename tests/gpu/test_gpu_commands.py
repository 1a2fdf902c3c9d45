"""The commands of the manual, started as users start them."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from gpu_jobs import QUIET, device_of, largest_error, results_of, train
from gpu_ranks import OWN_HOST, ROOT, finish, num_gpus, start
from support.run_files import summary

pytestmark = [pytest.mark.gpu, pytest.mark.slow, pytest.mark.usefixtures("torch_library")]

STOPPED = 75


@pytest.mark.no_stand_in  # eight ranks of the emulator take minutes
def test_the_main_job_on_eight_ranks(record_property, tmp_path):
    finish(start("-m", "hpctrain.train", ranks=8, cwd=tmp_path))
    (run_dir,) = {file.parent.resolve() for file in tmp_path.glob("runs/*/summary.json")}
    accuracy = summary(run_dir)["final"]["test_accuracy"]
    record_property("result", f"{accuracy:.1%} on {device_of(run_dir)}")
    assert device_of(run_dir).startswith("cuda")
    assert accuracy > 0.97


def test_the_doctor(path, record_property):
    said = " ".join(finish(start("-m", "hpctrain.doctor", "--gpu", ranks=max(2, num_gpus()), path=path)).split())
    record_property("rates", ", ".join(re.findall(r"\w+ \w+ equals the host's sum; .*? GB/s", said)))
    assert f"torch uses {path}" in said


def supervise(path, *arguments, cwd):
    # The default launcher would enter once, and fork the ranks.
    enter = ["--launcher", "mpirun", "--enter", OWN_HOST] if path == "nccl" and num_gpus() < 2 else []
    return start("-m", "hpctrain", "supervise", "--ranks", 2, *enter, *arguments, path=path, cwd=cwd)


@pytest.mark.parametrize("mesh", ["", "parallel.shard=parameters"])
def test_a_killed_rank_is_restarted(ranks_of, path, tmp_path, mesh):
    settings = f"model.factory=gpu_models:killed_once training.dtype=float64 training.max_steps=12 {mesh}"
    settings += " checkpoint.every_steps=3 checkpoint.background=false"
    finish(supervise(path, *f"{QUIET} {settings} run.dir=run".split(), cwd=tmp_path))
    ended = summary(tmp_path / "run")
    assert (ended["status"], ended["steps"], ended["restarts"]) == ("completed", 12, 1)
    assert f"path: {path}" in device_of(tmp_path / "run")
    undisturbed = settings.replace("killed_once", "perceptron") + " run.device=cpu"
    assert (
        largest_error(results_of(tmp_path / "run"), ranks_of(1, "nccl").call(train, tmp_path / "cpu", undisturbed))
        < 1e-9
    )


def test_an_unchanged_script_under_the_supervisor(tmp_path):
    import torch
    import torchrun_script as script

    finish(supervise("nccl", "run.dir=run", "run.curves=false", "--", script.__file__, cwd=tmp_path))
    ended = summary(tmp_path / "run")
    assert (ended["status"], ended["steps"], ended["restarts"]) == ("completed", script.NUM_STEPS, 1)

    model = script.new_model()
    optimizer = script.new_optimizer(model)
    for step in range(script.NUM_STEPS):
        script.train_step(model, optimizer, script.global_batch(step))
    _, weights, _ = torch.load(tmp_path / "last.pt", map_location="cpu")
    torch.testing.assert_close(weights, model.state_dict())


def test_a_loop_over_an_lstm_with_dropout_resumes(path, tmp_path):
    """cuDNN keeps the state of this dropout outside torch's generator. The loop has the line that a run advises."""
    script = Path(__file__).with_name("lstm_loop.py")
    finish(start(script, tmp_path / "undisturbed", ranks=2, path=path))
    finish(start(script, tmp_path / "stopped", 3, ranks=2, path=path), STOPPED)
    finish(start(script, tmp_path / "stopped", ranks=2, path=path))
    assert f"path: {path}" in device_of(tmp_path / "stopped")
    assert largest_error(results_of(tmp_path / "stopped"), results_of(tmp_path / "undisturbed")) < 1e-8


def test_a_study(tmp_path):
    options = "--ranks 1,2 --mode strong --steps 30 --repeats 1 --out scaling"
    finish(start("-m", "hpctrain", "study", ROOT / "jobs/digits_cnn.toml", *options.split(), cwd=tmp_path))
    runs = [file.parent for file in tmp_path.glob("scaling/**/summary.json")]
    assert [device_of(run_dir)[:4] for run_dir in runs] == ["cuda"] * 2
    assert "GPU" in (tmp_path / "scaling/report.html").read_text()
