from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from hpctrain.errors import EnvironmentProblem
from hpctrain.slurm.queue import JobId, JobState, look, num_nodes, parse, recorded_end, submit

# What Slurm 22.05 prints, cut short.
RUNNING = (
    "JobId=3 JobName=hpctrain UserId=root(0) JobState=RUNNING Reason=None Dependency=(null) Requeue=1 Restarts=1 "
    "ExitCode=0:0 ReqNodeList=(null) ExcNodeList=(null) NodeList=node[1-4] BatchHost=node1 NumNodes=4 "
)
WAITING = "JobId=4 JobName=a JobState=PENDING Reason=Resources Dependency=(null) ExitCode=0:0 NodeList= NumNodes=1"
FAILED = "JobId=5 JobName=a JobState=FAILED Reason=NonZeroExitCode ExitCode=75:0 NodeList=node1"
KILLED = (  # Slurm 25.05
    "JobId=6 JobName=a UserId=ada(7) GroupId=ada(7) MCS_label=N/A Priority=1 Nice=0 Account=a QOS=normal "
    "JobState=FAILED Reason=RaisedSignal:9(Killed) FailedNode=n1 Dependency=(null) Requeue=1 Restarts=0 BatchFlag=1 "
    "Reboot=0 ExitCode=0:9 DerivedExitCode=0:0 NodeList=n1 Comment=not JobState=COMPLETED ExitCode=0:0"
)


def test_a_job_is_read() -> None:
    assert parse(RUNNING) == JobState("RUNNING", nodes="node[1-4]")
    assert parse(WAITING) == JobState("PENDING", reason="Resources")
    assert parse(KILLED) == JobState("FAILED", "RaisedSignal:9(Killed)", "n1")
    assert parse(FAILED) == JobState("FAILED", "NonZeroExitCode", "node1", 75)


@pytest.mark.parametrize(
    ("state", "over"),
    [
        *[(state, False) for state in ("PENDING", "CONFIGURING", "RUNNING", "COMPLETING", "SUSPENDED", "REQUEUED")],
        *[(state, True) for state in ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL", "OUT_OF_MEMORY")],
    ],
)
def test_when_a_job_is_over(state: str, over: bool) -> None:
    assert JobState(state).is_over is over


@pytest.mark.parametrize(
    ("state", "exit_code", "code"),
    [
        ("COMPLETED", 0, 0),
        ("FAILED", 75, 75),
        ("FAILED", 2, 2),
        ("FAILED", 0, 1),
        ("CANCELLED", 0, 1),
        ("TIMEOUT", 0, 1),
        ("CANCELLED", 2, 1),
    ],
)
def test_the_exit_code_of_a_job(state: str, exit_code: int, code: int) -> None:
    assert JobState(state, exit_code=exit_code).code == code


def test_a_state_in_words() -> None:
    assert str(JobState("PENDING", reason="BeginTime")) == "pending (BeginTime)"
    assert str(JobState("NODE_FAIL", nodes="node1")) == "node fail on node1"


@pytest.fixture
def answer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str, str], None]:
    """`answer(program, shell)`: what one of Slurm's programs does."""
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")

    def answer(program: str, shell: str) -> None:
        (tmp_path / program).write_text(f"#!/bin/bash\n{shell}\n")
        (tmp_path / program).chmod(0o755)

    return answer


@pytest.mark.parametrize(
    "words", ["slurm_load_jobs error: Invalid job id specified' >&2", "Job 7 not found'"], ids=["unknown", "purged"]
)
def test_a_job_that_slurm_does_not_know(answer: Callable, words: str) -> None:
    answer("scontrol", f"echo '{words}; exit 1")
    assert look(JobId("7")) is None


def test_a_slurm_that_does_not_answer(answer: Callable) -> None:
    answer("scontrol", "echo 'slurm_load_jobs error: Unable to contact slurm controller (connect failure)' >&2; exit 1")
    with pytest.raises(EnvironmentProblem, match="Unable to contact"):
        look(JobId("7"))


@pytest.mark.parametrize(
    ("printed", "job"),
    [
        ("12", JobId("12")),
        (r"--- welcome to 3 clusters ---\n12;second\n2026; maintenance in May", JobId("12", "second")),
        (r"12 \r", JobId("12")),
        ("Submitted batch job 12", JobId("12")),
        ("Submitted batch job 12 on cluster gpu-2", JobId("12", "gpu-2")),
    ],
)
def test_the_number_and_cluster_of_a_job(answer: Callable, printed: str, job: JobId) -> None:
    answer("sbatch", f"printf -- '{printed}\\n'")
    assert submit("") == job


def test_what_else_sbatch_says_is_told(answer: Callable, capsys: pytest.CaptureFixture) -> None:
    answer("sbatch", r"printf 'sbatch: 95%% of the budget is used \xff\n' >&2; echo 12")
    assert submit("") == JobId("12")
    assert "95% of the budget is used" in capsys.readouterr().err
    answer("sbatch", "echo")
    with pytest.raises(EnvironmentProblem, match="returned no job number"):
        submit("")
    answer("sbatch", "echo 'sbatch: error: Socket timed out on send/recv operation' >&2; exit 1")
    with pytest.raises(EnvironmentProblem, match="may be in the queue nevertheless"):
        submit("")


def test_a_job_does_not_inherit_the_job_in_which_it_is_submitted(
    answer: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"SLURM_CPUS_PER_TASK": "1", "SLURM_CPU_BIND": "2", "SLURM_CONF": "3"}.items():
        monkeypatch.setenv(name, value)
    answer("sbatch", "echo $SLURM_CPUS_PER_TASK$SLURM_CPU_BIND$SLURM_CONF")
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    assert submit("") == JobId("123")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    assert submit("") == JobId("3")


def test_the_nodes_of_another_cluster(answer: Callable) -> None:
    answer("sinfo", """[ "$1 $2" = '-M 99' ] && printf 'CLUSTER: 99\\nmain* 5\\n\\nhigh 2\\n'""")
    assert (num_nodes({"--clusters": "99"}), num_nodes({})) == (5, 0)


@pytest.mark.parametrize(
    ("shell", "state"),
    [
        ("echo 'FAILED|2:0|n[1-2]'", JobState("FAILED", nodes="n[1-2]", exit_code=2)),
        ("echo 'CANCELLED by 7|0:0|None assigned'", JobState("CANCELLED")),
        ("echo 'RUNNING|0:0|n1'", None),
        ("echo 'Slurm accounting storage is disabled' >&2; exit 1", None),
    ],
)
def test_the_end_of_a_forgotten_job(answer: Callable, shell: str, state: JobState | None) -> None:
    answer("sacct", shell)
    assert recorded_end(JobId("7")) == state
