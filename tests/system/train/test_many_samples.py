"""A billion samples need less than 1 GB, and runs that began with the sorted order keep it.

sorted_order/ has a job and a script after 2 steps, from a version that recorded no order, and its weights after 4.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest

from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.data.order import epoch_order

BILLION, ABOVE_SORTED = 10**9, 1_100_000
STORED = Path(__file__).parent / "sorted_order"
PROGRAM = f"python {shlex.quote(str(Path(__file__).parents[2] / 'support/programs/many_samples.py'))}"
TRAIN = "python -m hpctrain.train"
# The whole test set is evaluated at the end.
JOB = f"{TRAIN} job.toml model.engine=numpy training.max_steps=2 run.dir=job run.curves=false data.test_fraction=1e-6"
slow = pytest.mark.slow


@pytest.fixture
def limited(launch, tmp_path):
    """Runs a command with 1 GB for its data, which mapped files and libraries are not; returns its output."""

    def limited(command, code=0):
        (tmp_path / "job.toml").touch()
        limits = "ulimit -c 0 -d 976562; export OMP_NUM_THREADS=1"
        done = launch("bash", "-c", f"cd {shlex.quote(str(tmp_path))}; {limits}; exec {command}", timeout=600)
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    return limited


def test_a_billion_samples_of_text(limited, tmp_path):
    (tmp_path / "a.txt").write_text("some text")
    os.truncate(tmp_path / "a.txt", 2 * BILLION + 1)  # a sparse file
    settings = "data.source=text data.path=a.txt data.context=2 model.kind=transformer model.width=8 model.layers=1"
    assert "999,999,000 training and 1,000 test samples" in limited(f"{JOB} {settings}")


@slow
def test_all_rows_of_a_file_as_large_as_the_memory_are_checked(limited, tmp_path):
    np.lib.format.open_memmap(tmp_path / "x.npy", "w+", np.float32, (BILLION // 4, 1))[-2] = np.nan
    np.lib.format.open_memmap(tmp_path / "y.npy", "w+", np.uint8, (BILLION // 4,))[-1] = 1
    said = limited(f"{JOB} data.source=npy data.path=x.npy data.missing=drop model.kind=mlp")
    assert "249,999,749 training and 250 test samples, 2 classes" in said


@slow
@pytest.mark.parametrize("kind", ["task", "script"])
def test_a_billion_samples_of_a_task_or_of_a_continued_script(limited, kind):
    for steps in [2] if kind == "task" else [1, 2]:
        batch = epoch_order(BILLION, 0, 0)[4 * steps - 4 : 4 * steps]
        expected = "1,000,000,000 training" if kind == "task" else str(batch.tolist())
        assert expected in limited(f"{PROGRAM} {kind} {BILLION} {steps}")


@slow
def test_a_script_keeps_the_sorted_order(limited, tmp_path):
    shutil.copytree(STORED / "script", tmp_path / "script")
    assert "[320744, 1068768, 380361, 547831]" in limited(f"{PROGRAM} script {ABOVE_SORTED} 3")
    assert "[921929, 699117, 231750, 545397]" in limited(f"{PROGRAM} script {ABOVE_SORTED} 4")


@pytest.mark.parametrize("has_record", [True, pytest.param(False, marks=slow)])
def test_a_job_keeps_the_sorted_order_and_its_split(limited, tmp_path, has_record):
    run, rows = shutil.copytree(STORED / "job", tmp_path / "job"), np.arange(ABOVE_SORTED)
    np.savez(tmp_path / "a.npz", x=rows % 1009, y=rows % 3)
    command = f"{TRAIN} {shlex.quote(str(STORED / 'job.toml'))} run.resume=auto training.max_steps=4"
    if not has_record:
        (run / "job.json").unlink()
        assert "data.order was sorted and is auto" in limited(f"{command} data.order=auto", code=2)
    limited(command)
    checkpoint = Checkpoint(Folder(run / "checkpoints"), "step-00000004")
    for name, values in json.loads((STORED / "continued.json").read_text()).items():
        np.testing.assert_allclose(checkpoint.read(f"model/{name}"), values, rtol=1e-9, atol=1e-12)
    assert checkpoint.state["order"] == json.loads((run / "job.json").read_text())["data"]["order"] == "sorted"
