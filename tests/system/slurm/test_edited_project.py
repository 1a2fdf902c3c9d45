"""A Hydra project with a src/ layout on a real Slurm, whose author keeps editing it."""

from __future__ import annotations

import shutil
import sys

import pytest
from support.followed_jobs import SECONDS, requeued
from support.run_files import summary

SCRIPT = """\
import time
from pathlib import Path

import hydra
import numpy as np

import hpctrain
from physics import model


@hydra.main(config_path="conf", config_name="base", version_base=None)
def main(settings):
    weights = np.zeros(1)
    with hpctrain.Run("train", "run.curves=false") as run:
        run.track(weights=weights)
        for step in run.steps(settings.steps):
            weights += settings.optimizer.rate * model.FORCE
            while step == 1 and not run.stop_request:
                Path(f"paused-{run.world.rank}").touch()
                time.sleep(0.05)
            run.step(weight=weights[0])
    if run.world.rank == 0:
        Path(__file__).with_name("weight.txt").write_text(str(weights[0]))


main()
"""


@pytest.mark.slow
def test_a_hydra_project_is_edited_requeued_and_submitted_again(start, launch, cluster, repository, tmp_path):
    pytest.importorskip("hydra")

    def write_project(rate, force, script=SCRIPT):
        files = {
            "train.py": script,
            "conf/base.yaml": "defaults: [{optimizer: sgd}, _self_]\nsteps: 4",
            "conf/optimizer/sgd.yaml": f"rate: {rate}",
            "src/physics/__init__.py": "",
            "src/physics/model.py": f"FORCE = {force}",
            "src/physics/kernel.cu": f"// {force}",
        }
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)

    how = {"env": {**cluster, "PYTHONPATH": f"{repository}:{tmp_path}/src"}, "cwd": tmp_path}
    submit = (sys.executable, "-m", "hpctrain.submit", "--snapshot", "--follow", "--ranks-per-node=2", "--time=10")
    write_project(rate=1, force=2)
    followed = start(*submit, "--option=--begin=now+1hour", "--", "train.py", **how)
    followed.wait_until(lambda: "--- pending" in followed.stdout(), "the submission", SECONDS)
    (run_dir,) = tmp_path.glob("runs/train/slurm-*[0-9]")
    job = run_dir.name.removeprefix("slurm-")

    write_project(rate=100, force=3, script="an unfinished edit")
    assert launch("scontrol", "update", f"JobId={job}", "StartTime=now", **how).returncode == 0
    followed.wait_until(lambda: len([*tmp_path.glob("paused-*")]) == 2, "step 2", SECONDS)
    with requeued(followed, job, launch, **how):
        assert (summary(run_dir)["status"], summary(run_dir)["steps"]) == ("preempted", 2)
        shutil.rmtree(tmp_path / "conf")
        shutil.rmtree(tmp_path / "src")
    done = followed.finish(SECONDS)
    assert done.returncode == 0
    assert "continues      after step 2" in done.stdout
    assert done.stdout.count("since the submission: src/physics/kernel.cu. ") == 2
    assert float((tmp_path / "weight.txt").read_text()) == 4 * 1 * 2

    write_project(rate=10, force=5)
    done = launch(*submit, f"run.dir={run_dir}", "--", "train.py", "steps=6", timeout=SECONDS, **how)
    assert done.returncode == 0
    assert "continues      after step 4" in done.stdout
    assert "since the submission: " not in done.stdout
    assert float((tmp_path / "weight.txt").read_text()) == 4 * 1 * 2 + 2 * 10 * 5
