"""`submit --chain`, with a Slurm and a supervisor of a few lines of shell."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from hpctrain.slurm.chain import ChainProgress
from hpctrain.slurm.queue import JobId
from hpctrain.submit import main

SLURM = {
    "sbatch": """[ "$1" = --test-only ] && exit
number=$((11 + $(ls | grep -c ^script-)))
[ $number = "$REFUSED" ] && echo "QOSMaxSubmitJobPerUserLimit" >&2 && exit 1
cat >script-$number; echo "$@" >options-$number; echo $number""",
    "sinfo": "",
    "scontrol": 'echo "$@" >>calls; cat state-${@: -1} 2>/dev/null || echo "JobId=1 JobState=RUNNING "',
    "squeue": "cat dependencies 2>/dev/null",
    "sacct": "cat accounting 2>/dev/null",
    "scancel": 'echo "$@" >>cancelled',
    "host": """[ "$2" = hpctrain.slurm.later_edits ] && exit
echo "$SLURM_RESTART_COUNT ${@: -1}" >>starts; eval "$SUPERVISOR"
""",
}
FILE = Path("runs/digits_cnn/.chain-11")


@pytest.fixture(autouse=True)
def slurm(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    for name, text in SLURM.items():
        Path(name).write_text(f"#!/bin/bash\n{text}\n")
        Path(name).chmod(0o755)


def submit(*words, length=3):
    return main(["--chain", str(length), "--python", "python", "run.name=digits_cnn", *words])


def run(number, supervisor, state=""):
    if state:
        Path(f"state-{number}").write_text(f"JobId={number} {state} ")
    script = Path(f"script-{number}").read_text().replace(f"supervisor=({sys.executable}", "supervisor=(host")
    job = {"SLURM_JOB_ID": str(number), "SLURM_JOB_NAME": "digits_cnn", "SLURM_JOB_NUM_NODES": "1"}
    environment = {**os.environ, **job, "SUPERVISOR": supervisor}
    return subprocess.run(
        ["bash", "-c", script], env=environment, capture_output=True, text=True, timeout=60, start_new_session=True
    )


def lines(name):
    return Path(name).read_text().splitlines() if Path(name).exists() else []


def test_a_chain_that_its_user_holds_waits_for_one_release():
    assert submit("--hold") == 0
    assert not [call for call in lines("calls") if "release" in call]
    assert ["--hold" in Path(f"options-{number}").read_text() for number in (11, 12, 13)] == [True, False, False]


def test_each_job_waits_for_the_one_before_it_and_continues_its_run(capsys):
    assert submit("--dependency", "afterok:5") == 0
    assert "continued by  12 13" in capsys.readouterr().out
    for number, dependency in {11: "afterok:5", 12: "afterany:11", 13: "afterany:12"}.items():
        options = Path(f"options-{number}").read_text().split()
        assert {f"--dependency={dependency}", "--no-requeue"} <= {*options}
        assert "--requeue" not in options
        assert ("--hold" in options) == (number == 11)
    assert "--output=runs/digits_cnn/slurm-11.log" in Path("options-13").read_text()
    assert lines("calls")[0] == "release 11"

    ends = [run(number, "exit 75") for number in (11, 12, 13)]
    assert lines("starts") == [f"{position} run.dir=runs/digits_cnn/slurm-11" for position in range(3)]
    assert "the next job of the chain continues" in ends[1].stderr
    assert "submit the same job with run.dir=runs/digits_cnn/slurm-11" in ends[2].stderr
    assert not [call for call in lines("calls") if "requeue" in call]
    assert not lines("cancelled")
    assert not FILE.exists()


@pytest.mark.parametrize(
    ("supervisor", "state", "goes_on"),
    [
        ("exit 0", "", False),
        ("exit 1", "", False),
        ("exit 2", "", False),
        ("kill $PPID; sleep 0.3; exit 75", "JobState=COMPLETING Reason=None PreemptTime=None", False),
        ("kill $PPID; sleep 0.3; exit 75", "JobState=COMPLETING Reason=TimeLimit", True),
        ("exit 75", "JobState=COMPLETING Reason=None PreemptTime=2026-01-01T10:00:00", True),
        ("kill -KILL $PPID", "", True),  # as with its node
    ],
)
def test_only_a_stopped_run_goes_on(supervisor, state, goes_on):
    submit()
    run(11, supervisor, state)
    assert lines("cancelled") == ([] if goes_on else ["12 13"])
    assert run(12, "exit 0").returncode == (0 if goes_on else 1)  # it must not pass for a complete run
    assert len(lines("starts")) == 1 + goes_on


@pytest.mark.parametrize(("reason", "goes_on"), [("TimeLimit", True), ("None", False)])
@pytest.mark.parametrize(
    ("setup", "supervisor"),
    [("kill 0", "exit 75"), ("kill $$", ""), ("trap '' TERM; kill 0", "exit 75"), ("trap '' TERM; kill 0; exit 1", "")],
)
def test_slurm_may_end_a_job_before_its_supervisor_exists(reason, goes_on, setup, supervisor):
    Path("site.toml").write_text(f'setup = ["{setup}"]')
    assert submit("--site", "site.toml") == 0
    run(11, supervisor, f"JobState=COMPLETING Reason={reason}")
    assert lines("cancelled") == ([] if goes_on else ["12 13"])
    assert FILE.exists() == goes_on
    assert not lines("starts")


@pytest.mark.parametrize("dependency", ["afterok:13(unfulfilled)", "afterany:2(unfulfilled),afterok:5:13"])
def test_the_last_job_succeeds_for_one_that_waits_for_a_run_that_is_complete_early(dependency, capsys):
    submit()
    assert "--dependency=afterok:13" in capsys.readouterr().out
    Path("dependencies").write_text(f"afterany:12\n{dependency}\n")
    assert run(11, "exit 0").returncode == 0
    assert lines("cancelled") == ["12"]
    assert run(13, "exit 1").returncode == 0
    assert len(lines("starts")) == 1
    assert not FILE.exists()


@pytest.mark.parametrize(("dependency", "supervisor"), [("afterok:130", "exit 0"), ("afterok:13", "exit 1")])
def test_the_last_job_is_cancelled_if_nothing_waits_for_it_or_the_run_has_failed(dependency, supervisor):
    submit()
    Path("dependencies").write_text(dependency)
    run(11, supervisor)
    assert lines("cancelled") == ["12 13"]


def test_jobs_that_cannot_be_cancelled_succeed_after_a_complete_run():
    submit()
    Path("scancel").write_text("#!/bin/sh\nexit 1\n")
    assert [run(number, "exit 0").returncode for number in (11, 12, 13)] == [0, 0, 0]
    assert len(lines("starts")) == 1
    assert not FILE.exists()


@pytest.mark.parametrize(
    ("file", "text"), [("state-12", "JobId=12 JobState=FAILED NodeList=n1 "), ("accounting", "n1")]
)
def test_the_next_job_takes_the_place_of_one_that_slurm_has_failed_to_launch(file, text):
    submit(length=4)
    run(11, "exit 75")
    Path(file).write_text(text)
    assert "failed to launch job 12" in run(13, "exit 75").stderr
    assert run(14, "exit 0").returncode == 0
    assert [start[0] for start in lines("starts")] == ["0", "2", "3"]
    assert not lines("cancelled")


def test_a_job_that_is_cancelled_while_it_waits_ends_the_chain_there():
    submit(length=4)
    early = Path("script-13").read_text().replace("$SLURM_JOB_ID", "13")  # Slurm starts it once 12 is cancelled
    Path("early").write_text(early)
    Path("state-12").write_text("JobId=12 JobState=CANCELLED ReqNodeList=n1 NodeList=(null) ")
    Path("accounting").write_text("None assigned")
    first = run(11, "bash early; exit 75")
    assert "has never started" in first.stderr
    assert "submit the same job with run.dir=runs/digits_cnn/slurm-11" in first.stderr
    assert lines("cancelled") == ["14"]
    assert len(lines("starts")) == 1


def test_a_chain_without_new_checkpoints_ends():
    submit(length=5)
    for number in (11, 12, 13):
        end = run(number, "mkdir -p runs/digits_cnn/slurm-11; exit 75", "JobState=COMPLETING Reason=TimeLimit")
    assert "giving up" in end.stderr
    assert lines("cancelled") == ["14 15"]


def test_a_chain_is_submitted_whole_or_not_at_all(monkeypatch, capsys):
    monkeypatch.setenv("REFUSED", "13")
    assert submit() == 2
    assert "QOSMaxSubmitJobPerUserLimit; so no job was submitted" in capsys.readouterr().err
    assert lines("cancelled") == ["12", "11"]


@pytest.mark.parametrize(
    ("states", "code"),
    [
        (["FAILED n1 75", "TIMEOUT n1 0", "FAILED n1 3"], 3),
        (["FAILED n1 75", "COMPLETED n2 0", "CANCELLED (null) 0"], 0),
        (["FAILED n1 75", "CANCELLED (null) 0", "CANCELLED (null) 0"], 75),
        (["FAILED n1 2", "COMPLETED n1 0", "COMPLETED n1 0"], 2),
    ],
)
def test_the_end_of_a_chain_is_that_of_the_last_job_that_has_trained(states, code):
    for number, words in enumerate(states, 11):
        Path(f"state-{number}").write_text("JobState={} NodeList={} ExitCode={}:0".format(*words.split()))
    assert ChainProgress([JobId("11"), JobId("12"), JobId("13")], FILE).look().code == code


def test_follow_waits_for_the_next_job():
    Path("state-11").write_text("JobState=FAILED NodeList=n1 ExitCode=75:0")
    Path("state-12").write_text("JobState=PENDING NodeList=(null) ExitCode=0:0")
    submit()
    assert ChainProgress([JobId("11"), JobId("12")], FILE).look().state == "PENDING"


def test_an_array_is_refused(capsys):
    assert submit("--array", "0-3") == 2
    assert "--chain continues one run" in capsys.readouterr().err
