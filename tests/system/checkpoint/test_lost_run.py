"""A run whose directory is lost continues from `checkpoint.backup`, to the bits of an undisturbed one."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path

import pytest
from support.s3 import SECRET, moto_s3

TRAIN = ("python", "-m", "hpctrain.train")
JOB = ("model.engine=numpy", "model.kind=mlp", "optimizer.lr=0.003", "run.curves=false", "checkpoint.every_steps=4")
SCRIPT = """
import sys, time
import hpctrain
from hpctrain.services.backup.store import BackupStore

def slowly(method):
    return lambda *arguments: time.sleep(0.4) or method(*arguments)

BackupStore.download = slowly(BackupStore.download)
with hpctrain.Run("sums", "run.curves=false", *sys.argv[2:], dir="run") as run:
    made = []
    run.track(made=made)
    for step in run.steps(int(sys.argv[1])):
        made.append(sys.argv[1])
        run.step()
print("made " + " ".join(made))
"""


@pytest.mark.parametrize("kind", ["folder", pytest.param("s3", marks=pytest.mark.slow)])
def test_a_job_gets_its_settings_and_its_bits_back(launch: Callable, tmp_path: Path, kind: str) -> None:
    backup = f"checkpoint.backup={'backups' if kind == 'folder' else 's3://bucket/backups'}"
    with nullcontext({}) if kind == "folder" else moto_s3() as env:

        def train(*settings: str) -> str:
            done = launch(*TRAIN, *settings, ranks=2 if kind == "folder" else None, env=env, cwd=tmp_path)
            assert done.returncode == 0
            return done.stdout + done.stderr

        train(*JOB, "training.max_steps=30", "run.dir=whole")
        train(*JOB, "training.max_steps=10", backup)
        shutil.rmtree(tmp_path / "runs")
        said = train("training.max_steps=30", "run.resume=auto", backup)
    assert "step 10 is restored from the backup" in said
    summaries = [
        json.loads((tmp_path / run / "summary.json").read_text()) for run in ("whole", "runs/digits_cnn/latest")
    ]
    assert summaries[0]["weights_sha256"] == summaries[1]["weights_sha256"]
    written = [file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()]
    assert not any(SECRET.encode() in text for text in [*written, said.encode()])


@pytest.mark.slow
def test_a_script_waits_for_a_slow_store_without_a_stall(launch: Callable, tmp_path: Path) -> None:
    (tmp_path / "sums.py").write_text(SCRIPT)
    settings = ("checkpoint.backup=backups", "comm.stall_seconds=2", "comm.stall_action=stop")
    assert launch("python", "sums.py", "2", *settings, cwd=tmp_path).returncode == 0
    shutil.rmtree(tmp_path / "run")
    done = launch("python", "sums.py", "3", *settings, ranks=2, cwd=tmp_path)
    assert done.returncode == 0
    assert "made 2 2 3" in done.stdout


@pytest.mark.slow
def test_the_same_supervised_command_continues_a_lost_run(launch: Callable, tmp_path: Path) -> None:
    command = ("python", "-m", "hpctrain.supervise", "--ranks", "2", *JOB, "run.dir=run", "checkpoint.backup=backups")
    assert launch(*command, "training.max_steps=5", cwd=tmp_path).returncode == 0
    shutil.rmtree(tmp_path / "run")
    done = launch(*command, "training.max_steps=9", cwd=tmp_path)
    assert done.returncode == 0
    assert "step 5 is restored from the backup" in done.stdout
