"""Stop requests under an mpirun that is a shell script, as Intel MPI's is: it passes no signal on."""

import json
import shutil
import signal
import sys
from pathlib import Path

import pytest

SUPERVISE = ("python", "-m", "hpctrain.supervise", "--ranks", "2")
ENDLESS = ("model.engine=numpy", "model.kind=mlp", "training.epochs=100000", "run.curves=false", "run.progress=lines")
# It goes on after its first signal, for longer than a second one would take.
LISTENER = """
import os, signal, sys, time
from pathlib import Path

heard = []
signal.signal(signal.SIGUSR1, lambda *_: heard.append(time.monotonic()))
if sys.argv[1] == "torch":
    import torch

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
Path(f"ready-{os.environ['RANK']}").touch()
while not heard or time.monotonic() < heard[0] + 6:
    time.sleep(0.05)
Path(f"heard-{os.environ['RANK']}").write_text(str(len(heard)))
"""


@pytest.fixture
def wrapper(tmp_path):
    real = shutil.which("mpirun", path=Path(sys.executable).parent) or shutil.which("mpirun")
    script = tmp_path / "mpirun"
    script.write_text(f'#!/bin/sh\n"{real}" "$@"\nstatus=$?\nexit $status\n')
    script.chmod(0o755)
    return str(script)


def test_a_job_saves_behind_a_wrapper(start, wrapper, tmp_path):
    job = start(*SUPERVISE, "--launcher", wrapper, *ENDLESS, "run.dir=run", cwd=tmp_path)
    job.wait_until(lambda: "\nstep" in job.stdout(), "a step", 120)
    job.process.send_signal(signal.SIGUSR1)
    assert job.finish(60).returncode == 75
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["status"] == "preempted"
    assert (tmp_path / f"run/checkpoints/step-{summary['steps']:08}").is_dir()


@pytest.mark.slow
@pytest.mark.parametrize(("is_wrapped", "library"), [(True, "torch"), (False, "torch"), (True, "none")])
def test_the_handler_of_an_unchanged_script_is_called_once(start, wrapper, tmp_path, is_wrapped, library):
    (tmp_path / "train.py").write_text(LISTENER)
    job = start(*SUPERVISE, "--launcher", wrapper if is_wrapped else "mpirun", "--", "train.py", library, cwd=tmp_path)
    job.wait_until(lambda: len([*tmp_path.glob("ready-*")]) == 2, "both ranks", 200)
    job.process.send_signal(signal.SIGUSR1)
    assert job.finish(100).returncode == 75
    assert [path.read_text() for path in tmp_path.glob("heard-*")] == ["1", "1"]
