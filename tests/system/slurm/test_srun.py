"""The main job under a real Slurm: srun and scancel, on a throw-away cluster of one node."""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from support.launches import Finished, Launched
from support.run_files import summary

from hpctrain.comm.flight_log import read

JOB = ("model.engine=numpy", "training.dtype=float64", "run.log_every=1", "run.curves=false")
SHORT = (*JOB, "training.max_steps=6")
OPEN_MPI_VENV = Path(sys.prefix)
SECONDS = 120.0  # for one launch on a very busy machine; a quiet one needs two or three


@pytest.fixture
def start_step(start: Callable[..., Launched], cluster: dict[str, str]) -> Callable[..., Launched]:
    """Start the job in a job step: `start_step(run_dir, *settings, mpi=, ranks=, venv=, **variables)`."""

    def start_step(run_dir: Path, *settings: str, mpi: str, ranks: int, venv: Path, **added: str) -> Launched:
        srun = ("srun", "--time=2", f"--job-name={run_dir.name}", f"--mpi={mpi}", f"--ntasks={ranks}")
        train = ("python", "-m", "hpctrain.train", f"run.dir={run_dir}", *settings)
        return start(*srun, *train, env=cluster | added, venv=venv)

    return start_step


@pytest.fixture
def run_step(start_step: Callable[..., Launched]) -> Callable[..., Finished]:
    """Run the job in a job step, to its end; see `start_step`."""
    return lambda *what, **how: start_step(*what, **how).finish(SECONDS)


@pytest.fixture
def final_alone(launch: Callable[..., Finished], tmp_path: Path) -> dict[str, float]:
    """The final metrics of a world of one, without a launcher."""
    done = launch("python", "-m", "hpctrain.train", f"run.dir={tmp_path}/alone", *SHORT, timeout=SECONDS)
    assert done.returncode == 0
    return summary(tmp_path / "alone")["final"]


def assert_trained_as_alone(run_dir: Path, ranks: int, final_alone: dict[str, float]) -> None:
    told = summary(run_dir)
    assert told["status"] == "completed"
    assert told["world_size"] == ranks
    assert told["final"] == pytest.approx(final_alone, rel=1e-10)


@pytest.mark.slow
def test_srun_starts_mpich(run_step: Callable, mpich_venv: Path, final_alone: dict, tmp_path: Path) -> None:
    done = run_step(tmp_path / "run", *SHORT, mpi="pmi2", ranks=3, venv=mpich_venv)
    assert done.returncode == 0
    assert_trained_as_alone(tmp_path / "run", 3, final_alone)
    assert "MPICH" in done.stdout
    assert "\x1b" not in done.stdout


def test_srun_starts_open_mpi(run_step: Callable, final_alone: dict, tmp_path: Path) -> None:
    step = {"mpi": "pmix", "ranks": 2, "venv": OPEN_MPI_VENV}
    done = run_step(tmp_path / "run", *SHORT, **step)
    # About one launch in fifteen dies by a signal inside MPI_Init: Open MPI 5.0.11 with the PMIx 4.2 of Slurm 22.05.
    if done.returncode > 128 and not (tmp_path / "run").exists():
        print("Open MPI crashed while it started: once more")
        done = run_step(tmp_path / "run", *SHORT, **step)
    if "Invalid MPI type 'pmix'" in done.stderr and os.environ.get("HPCTRAIN_EXPECT_SLURM") != "1":
        pytest.skip("this Slurm finds no PMIx: apt-get install libpmix-dev")
    assert done.returncode == 0
    assert_trained_as_alone(tmp_path / "run", 2, final_alone)
    assert "Open MPI" in done.stdout


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("library", ["Open MPI", "MPICH"])
def test_worlds_of_one_are_refused_with_the_way_out(
    run_step: Callable, request: pytest.FixtureRequest, is_mpi_wheel: bool, tmp_path: Path, library: str
) -> None:
    """Without --mpi=... each process would be a world of its own, and all would write the same files."""
    venv = OPEN_MPI_VENV if library == "Open MPI" else request.getfixturevalue("mpich_venv")
    without_torch = {"HPCTRAIN_LAUNCHER": "mpi"} if library == "Open MPI" else {}  # MPICH's environment has none
    done = run_step(tmp_path / "run", *SHORT, mpi="none", ranks=3, venv=venv, **without_torch)
    if library == "Open MPI" and not is_mpi_wheel and "direct launched" in done.stderr:  # version 4 refuses by itself
        assert (done.returncode, (tmp_path / "run").exists()) == (1, False)
        return
    assert done.returncode == 2
    (told,) = [line for line in done.stderr.splitlines() if line.startswith("hpctrain: ")]
    assert told.startswith("hpctrain: srun started 3 processes")
    assert library in told
    assert ("srun --mpi=pmix" if library == "Open MPI" else "srun --mpi=pmi2") in told
    assert "Traceback" not in done.stderr
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_step_that_is_asked_to_stop_saves_and_can_go_on(
    start_step: Callable,
    run_step: Callable,
    launch: Callable,
    cluster: dict,
    mpich_venv: Path,
    tmp_path: Path,
) -> None:
    run_dir, step = tmp_path / "asked-to-stop", {"mpi": "pmi2", "ranks": 3, "venv": mpich_venv}
    asked = start_step(run_dir, *JOB, "training.epochs=4000", **step)
    wait_for_steps(run_dir, asked)
    assert launch("scancel", "--signal=TERM", f"--name={run_dir.name}", env=cluster).returncode == 0
    done = asked.finish(SECONDS)
    assert done.returncode == 75
    assert "run.resume=auto" in done.stdout
    stopped = summary(run_dir)["steps"]
    assert summary(run_dir)["status"] == "preempted"
    for rank in range(3):
        assert f"preempted after step {stopped}" in (run_dir / "logs" / f"rank-{rank:04d}.log").read_text()
    more = (*JOB, "training.epochs=4000", f"training.max_steps={stopped + 3}", "run.resume=auto")
    assert run_step(run_dir, *more, **step).returncode == 0
    assert summary(run_dir)["status"] == "completed"
    assert steps(run_dir) == list(range(1, stopped + 4))


def test_a_rank_that_is_killed_is_named_by_another(start_step: Callable, mpich_venv: Path, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    running = start_step(run_dir, *JOB, "training.epochs=4000", mpi="pmi2", ranks=3, venv=mpich_venv)
    wait_for_steps(run_dir, running)
    process = read(run_dir / "logs" / "rank-0001.flight").pid
    os.kill(process, signal.SIGKILL)
    done = running.finish(SECONDS)
    assert done.returncode != 0
    assert not done.timed_out
    name = f"rank 1 of 3 (process {process}) on {socket.gethostname()} ended without an error message"
    assert done.stderr.count(f"hpctrain: {name}") == done.stderr.count("hpctrain: ") == 1
    assert summary(run_dir)["status"] == "failed"
    assert name in summary(run_dir)["error"]


def wait_for_steps(run_dir: Path, launched: Launched) -> None:
    launched.wait_until(lambda: steps(run_dir), "a step", SECONDS)


def steps(run_dir: Path) -> list[int]:
    """The steps in metrics.jsonl, its evaluations apart."""
    metrics = run_dir / "metrics.jsonl"
    lines = metrics.read_text().splitlines(keepends=True) if metrics.exists() else []
    records = [json.loads(line) for line in lines if line.endswith("\n")]
    return [record["step"] for record in records if "loss" in record]
