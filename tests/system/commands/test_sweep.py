"""`hpctrain sweep` on this machine."""

import csv
import json
import os
import signal
import sys
import time
from pathlib import Path

import pytest
from support.run_files import summary

pytestmark = pytest.mark.slow
SWEEP = (sys.executable, "-m", "hpctrain", "sweep", "--out=out")
SCRIPT = ("--", str(Path(__file__).parents[2] / "support/programs/swept.py"), "--rate", "{rate}")
SECONDS = 180.0
JOB = """
run = {dir = "mine", local_ranks = 3, curves = false}
data.source = "digits"
model = {kind = "mlp", engine = "numpy", hidden = [8]}
training.epochs = 1
"""


def column(folder, name):
    return [row[name] for row in csv.DictReader((folder / "out/results.csv").read_text().splitlines())]


def starts(folder):
    return [[*map(json.loads, path.read_text().splitlines())] for path in sorted(folder.glob("out/runs/*/starts-0"))]


def test_runs_equal_those_of_train_and_a_grid_can_grow(launch, tmp_path):
    (tmp_path / "job.toml").write_text(f'{JOB}checkpoint = {{backup = "{tmp_path}/store", encryption = true}}')
    (tmp_path / "store").mkdir()
    how = {"cwd": tmp_path, "timeout": SECONDS, "env": {"HPCTRAIN_KEY": "5ec2e7ab" * 8}}
    command = (*SWEEP, "job.toml", "--over", "model.hidden=[8],[8,4]", "--ranks=4", "--ranks-per-run=2")
    assert launch(*command, **how).returncode == 0
    assert "2 of 4 runs to train" in launch(*command, "--over=run.seed=0,1", **how).stdout
    assert column(tmp_path, "run.seed") == ["0", "0", "1", "1"]
    assert len([*tmp_path.glob("store/*/00*")]) == 4
    assert not (tmp_path / "mine").exists()
    launch(sys.executable, "-m", "hpctrain.train", "job.toml", "run.local_ranks=2", "run.seed=1", **how)
    assert float(column(tmp_path, "test_loss")[2]) == summary(tmp_path / "mine")["final"]["test_loss"]
    compared = launch(sys.executable, "-m", "hpctrain.compare", "out", "--out=page.html", cwd=tmp_path)
    assert compared.stdout.count("2 of 2") == 2
    assert not [path for path in [*tmp_path.glob("out/**/*"), tmp_path / "page.html"] if path.stat().st_mode & 0o77]


def test_a_resumed_job_stays_in_the_mean_of_its_seeds(start, launch, tmp_path):
    (tmp_path / "job.toml").write_text(JOB)
    command = (*SWEEP, "job.toml", "training.epochs=200", "--over=run.seed=0,1", "--ranks=1")
    sweep = start(*command, cwd=tmp_path)
    sweep.wait_until(lambda: any(path.stat().st_size for path in tmp_path.glob("out/runs/*/*.jsonl")), "steps", SECONDS)
    sweep.process.send_signal(signal.SIGINT)
    assert sweep.finish(SECONDS).returncode == 75
    assert "\n  2 of 2 " in launch(*command, cwd=tmp_path, timeout=SECONDS).stdout


@pytest.mark.parametrize("launcher", ["local", "mpirun"])
def test_runs_have_their_own_cores_and_gpus_and_outlive_a_failure(launch, tmp_path, launcher):
    options = ("--over=rate=0,1,-2", "--ranks=4", "--ranks-per-run=2", "--restarts=0", f"--launcher={launcher}")
    done = launch(*SWEEP, *options, *SCRIPT, cwd=tmp_path, env={"CUDA_VISIBLE_DEVICES": "4,5,6,7"}, timeout=SECONDS)
    assert done.returncode == 1
    assert column(tmp_path, "rate") == ["0", "1", "-2"]
    assert column(tmp_path, "status") == ["failed", "completed", "completed"]
    assert column(tmp_path, "total") == ["", "20.0", "-10.0"]
    assert "ZeroDivisionError" in column(tmp_path, "error")[0]
    (first,), (second,), _ = starts(tmp_path)
    assert (first[2], second[2]) == ("4,5", "6,7")
    assert set(first[1]).isdisjoint(second[1]) or len(os.sched_getaffinity(0)) == 1


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 75), (signal.SIGKILL, -9)])
def test_runs_save_when_the_sweep_ends_and_only_unfinished_ones_go_on(start, launch, tmp_path, number, code):
    command = (*SWEEP, "--over=rate=1+pause=0,2+pause=1,4+pause=0", "--ranks=1", *SCRIPT, "--pause={pause}")
    sweep = start(*command, cwd=tmp_path)
    sweep.wait_until(lambda: [*tmp_path.glob("out/runs/*/paused-0")], "step 5", SECONDS)
    second = launch(*command, cwd=tmp_path)
    assert second.returncode == 2
    assert "in use by another job" in second.stderr
    sweep.process.send_signal(number)
    assert sweep.finish(SECONDS).returncode == code
    (stopped,) = tmp_path.glob("out/runs/002-*")
    deadline = time.monotonic() + SECONDS
    while (stopped / ".supervised").exists() and time.monotonic() < deadline:
        time.sleep(0.05)
    assert (summary(stopped)["status"], summary(stopped)["steps"]) == ("preempted", 5)
    assert column(tmp_path, "status") == ["completed", "unfinished", "waiting"]
    assert launch(*command, cwd=tmp_path, timeout=SECONDS).returncode == 0
    assert column(tmp_path, "total") == ["10.0", "5.0", "2.5"]
    assert [*map(len, starts(tmp_path))] == [1, 2, 1]


def test_unchanged_scripts_form_separate_groups(launch, tmp_path):
    (tmp_path / "plain.py").write_text(
        "import sys, pathlib, torch, torch.distributed as dist\n"
        "dist.init_process_group('gloo')\n"
        "value = torch.tensor(int(sys.argv[1]))\n"
        "dist.all_reduce(value)\n"
        "pathlib.Path(sys.argv[2]).write_text(str(value.item()))\n"
        "dist.destroy_process_group()\n"
    )
    command = (*SWEEP, "--over=seed=1,5", "--ranks=4", "--ranks-per-run=2", "--", "plain.py", "{seed}", "{run_dir}/sum")
    assert launch(*command, cwd=tmp_path, timeout=SECONDS).returncode == 0
    assert [path.read_text() for path in sorted(tmp_path.glob("out/runs/*/sum"))] == ["2", "10"]
    assert column(tmp_path, "status") == ["completed"] * 2
    assert "0 of 2 runs to train" in launch(*command, cwd=tmp_path).stdout
