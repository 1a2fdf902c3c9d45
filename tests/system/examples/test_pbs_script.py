"""The batch script for PBS in docs/centres.md, with Open MPI behind a stand-in for the mpiexec of PALS."""

import json
import os
import re
import signal
from pathlib import Path

import pytest

PAGE = (Path(__file__).parents[3] / "docs/reference/clusters.md").read_text()
STAND_INS = {
    "module": "",
    "conda": "",
    "mpiexec": 'printf "%s\\n" "${*:1:8}" >>launches; exec mpirun -n "$2" "${@:9}"',
    "qsub": 'echo "$@" >>submitted; wc -l <submitted',
}


@pytest.fixture
def start_job(start, repository, tmp_path):
    """A job of two ranks, on CPUs, with further settings."""
    (tmp_path / "bin").mkdir()
    for name, text in STAND_INS.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    (tmp_path / ".venv" / "bin").mkdir(parents=True)
    (tmp_path / ".venv" / "bin" / "activate").touch()
    (tmp_path / "nodes").write_text("a\na\nb\nb\n")  # with mpiprocs, a node is listed for each rank
    (tmp_path / "digits_cnn.toml").write_text((repository / "jobs" / "digits_mlp.toml").read_text())
    script = re.search(r"```bash\n(.*?)```", PAGE, re.DOTALL)[1]
    script = script.replace("nodes * 4", "nodes").replace("run.device=cuda", 'model.engine=numpy "$@"')
    (tmp_path / "train.pbs").write_text(f"PATH={tmp_path}/bin:$PATH\n{script}")
    variables = {"PBS_O_WORKDIR": str(tmp_path), "PBS_NODEFILE": str(tmp_path / "nodes")}
    return lambda *settings: start("bash", str(tmp_path / "train.pbs"), *settings, env=variables)


def summary(folder):
    return json.loads((folder / "runs" / "first" / "summary.json").read_text())


def logged_steps(folder):
    metrics = folder / "runs" / "first" / "metrics.jsonl"
    lines = metrics.read_text().split("\n")[:-1] if metrics.exists() else []
    return [json.loads(line)["step"] for line in lines]


@pytest.mark.slow
def test_a_job_saves_before_its_wall_time_and_the_next_one_resumes(start_job, tmp_path):
    last_step = 0
    for _ in range(2):
        job = start_job("training.epochs=100000")
        job.wait_until(lambda step=last_step: max(logged_steps(tmp_path), default=0) > step, "a new step", 60)
        timeout = Path(f"/proc/{job.process.pid}/task/{job.process.pid}/children").read_text()
        os.kill(int(timeout), signal.SIGALRM)  # its time is up
        assert job.finish(60).returncode == 0
        assert summary(tmp_path)["status"] == "preempted"
        saved = max(int(path.name.removeprefix("step-")) for path in tmp_path.glob("runs/first/checkpoints/step-*"))
        assert saved >= max(logged_steps(tmp_path)) > last_step
        assert not last_step or f"after step {last_step}" in job.stdout().replace(",", "")
        last_step = saved
    assert (tmp_path / "launches").read_text() == "-n 2 --ppn 4 --cpu-bind depth -d 16\n" * 2


@pytest.mark.slow
def test_a_job_after_the_end_of_the_run_trains_no_more(start_job, tmp_path):
    assert start_job("training.epochs=1").finish(60).returncode == 0
    steps = logged_steps(tmp_path)
    assert start_job("training.epochs=1").finish(60).returncode == 0
    assert (summary(tmp_path)["status"], logged_steps(tmp_path)) == ("completed", steps)


def test_a_failed_job_ends_the_chain(start_job, launch, tmp_path):
    (tmp_path / "bin" / "mpiexec").write_text("#!/bin/sh\nexit 2\n")
    assert start_job().finish(60).returncode == 2
    chain = re.search(r"```sh\n(job=.*?)```", PAGE, re.DOTALL)[1]
    assert launch("bash", "-c", f"PATH=bin:$PATH\n{chain}", cwd=tmp_path).returncode == 0
    dependent = [f"-W depend=afterok:{number} train.pbs" for number in (1, 2, 3)]
    assert (tmp_path / "submitted").read_text().splitlines() == ["train.pbs", *dependent]
