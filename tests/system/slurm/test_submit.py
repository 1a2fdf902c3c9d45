"""Jobs that `python -m hpctrain.submit` puts into the queue of a real Slurm, on a throw-away cluster of one node."""

from __future__ import annotations

import getpass
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from support.launches import Finished, Launched
from support.run_files import summary

SECONDS = 120.0  # for one job on a very busy machine; a quiet one needs five
TWO_RANKS = ("--ranks-per-node", "2", "--time", "10")
STEPS = 400  # some seconds: the request to stop comes in between
TRAINING = (
    "model.engine=numpy",
    "run.log_every=1",
    "run.curves=false",
    "training.evaluate_every=0",
    f"training.max_steps={STEPS}",
)


@pytest.fixture
def submit(
    start: Callable[..., Launched], cluster: dict[str, str], repository: Path, tmp_path: Path
) -> Callable[..., Launched]:
    """`submit(*arguments)` -> Launched, in a directory of the test's own."""

    def submit(*arguments: str) -> Launched:
        found = {**cluster, "PYTHONPATH": str(repository)}
        return start(sys.executable, "-m", "hpctrain.submit", *TWO_RANKS, *arguments, env=found, cwd=tmp_path)

    return submit


@pytest.fixture
def command(launch: Callable[..., Finished], cluster: dict[str, str], tmp_path: Path) -> Callable[..., Finished]:
    """Run one of Slurm's commands."""
    return lambda *words: launch(*words, env=cluster, cwd=tmp_path, timeout=SECONDS)


def run_dirs(folder: Path) -> list[Path]:
    return list(folder.glob("runs/digits_cnn/slurm-*[0-9]"))


def test_slurm_takes_the_script_of_a_dry_run(submit: Callable, command: Callable, tmp_path: Path) -> None:
    done = submit("--dry-run", "--array", "0-3%2", "--warn-seconds", "60", *TRAINING).finish(SECONDS)
    assert done.returncode == 0
    (tmp_path / "job.sbatch").write_text(done.stdout)
    assert command("sbatch", "--test-only", "job.sbatch").returncode == 0
    refused = submit("--nodes", "2").finish(SECONDS)
    assert refused.returncode == 2
    assert refused.stderr.endswith("\nhpctrain: --nodes 2 would wait forever: the partition has 1\n")


def test_a_job_that_is_followed_gives_its_exit_code(submit: Callable, tmp_path: Path) -> None:
    """Of bad input that nobody sees before the job runs; by the code as it was."""
    (tmp_path / "bad.csv").write_text("x,y\n1,2\nspam,eggs\n")
    (tmp_path / "site.toml").write_text("""scratch = "large disk's [%u] 100%j"\n""")
    settings = ("model.engine=numpy", "model.kind=mlp", "data.source=csv", "data.path=bad.csv")
    done = submit("--follow", "--snapshot", "--site", "site.toml", *settings).finish(SECONDS)
    assert done.returncode == 2
    log = done.stdout[done.stdout.index("submitted as job") :]
    assert "bad.csv" in log
    assert "--- failed" in log
    (run_dir,) = run_dirs(tmp_path / f"large disk's [{getpass.getuser()}] 100%j")
    assert f"{run_dir}/code/hpctrain/" in (run_dir / "logs" / "rank-0000.log").read_text()  # a traceback


@pytest.mark.slow
def test_a_plain_srun_with_options_on_a_site_that_exports_nothing(
    start: Callable[..., Launched], cluster: dict[str, str], mpich_venv: Path, repository: Path, tmp_path: Path
) -> None:
    """Variables of the login shell override the lines of a script, and would keep its environment from the ranks."""
    profile = f'launcher = "srun --mpi=pmi2 --label"\npartition = "main"\nsetup = ["export PYTHONPATH={repository}"]\n'
    (tmp_path / "mine.toml").write_text(profile)
    login = {**cluster, "PYTHONPATH": str(repository), "SBATCH_EXPORT": "SLURM_CONF", "SBATCH_PARTITION": "none"}
    options = ("--site", "mine", "--ranks-per-node", "2", "--time", "0", "--follow", "run.dir=run")
    command = ("python", "-m", "hpctrain.submit", *options, *TRAINING, "training.max_steps=2")
    done = start(*command, env=login, venv=mpich_venv, cwd=tmp_path).finish(SECONDS)
    assert done.returncode == 0
    assert "\n0: " in done.stdout
    assert summary(tmp_path / "run")["world_size"] == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "granted", "note"),
    [
        ("--gpus-per-node=1 --ranks-per-node=1", "4 32768 0", "32G on each node"),
        ("--gpus-per-node=2", "4 default 0,1", "does not grant this job 64G"),
        ("--gpus-per-node=2 --option=--cpus-per-gpu=3 --option=--mem=5G", "default 5120 0,1", ""),
    ],
)
def test_a_job_on_gpus_gets_cores_and_memory(submit, tmp_path, options, granted, note):
    variables = "${SLURM_CPUS_PER_TASK-default} ${SLURM_MEM_PER_NODE-default} $SLURM_JOB_GPUS"
    (tmp_path / "site.toml").write_text(f'setup = ["echo {variables} >granted"]\n')
    done = submit("--follow", "--site=site.toml", *options.split(), *TRAINING, "training.max_steps=2").finish(SECONDS)
    assert done.returncode == 0
    assert (tmp_path / "granted").read_text().strip() == granted
    assert note in done.stderr


@pytest.mark.slow
def test_a_chain_continues_a_stopped_run_and_cancels_the_rest(submit, command, tmp_path):
    followed = submit("--follow", "--chain", "4", *TRAINING)
    followed.wait_until(lambda: any(tmp_path.glob("runs/*/*/metrics.jsonl")), "metrics", SECONDS)
    (run_dir,) = run_dirs(tmp_path)
    assert command("scancel", "--signal=USR1", "--batch", run_dir.name.removeprefix("slurm-")).returncode == 0
    done = followed.finish(SECONDS)
    assert done.returncode == 0
    assert "continues      after step" in done.stdout
    assert run_dirs(tmp_path) == [run_dir]
    jobs = done.stdout.partition("continued by")[2].split()[:3]
    assert command("squeue", "-h", "-tall", "-o%T", "-Si", f"-j{','.join(jobs)}").stdout.split() == [
        *("COMPLETED", "CANCELLED", "CANCELLED")
    ]

    assert submit("--follow", "run.dir=whole", *TRAINING).finish(SECONDS).returncode == 0
    assert summary(tmp_path / "whole")["weights_sha256"] == summary(run_dir)["weights_sha256"]
