"""What a sentinel makes of Slurm's answers and signals."""

import signal
from types import SimpleNamespace

import pytest

from hpctrain.supervise import sentinel, sweep

JOB = "JobId=7 JobState=RUNNING Reason=None Requeue=1 BatchFlag=1 BatchHost=n1 NodeList=n[2-3]"
KILLED = "JobState=COMPLETING ExitCode=0:9"


@pytest.mark.parametrize(
    ("changes", "commands"),
    [
        ("", ["scontrol requeue 7"]),
        ("ArrayJobId=7 ArrayTaskId=3", ["scontrol requeue 7_3"]),
        ("Requeue=0", ["scancel 7"]),
        ("NodeList=n[1,3]", []),
        ("BatchFlag=0", []),
        (f"{KILLED} ResizeTime=1", []),  # cancelled
        (f"{KILLED} Reason=JobLaunchFailure", []),  # with all its nodes
        (f"{KILLED} Reason=JobLaunchFailure ResizeTime=1", ["scontrol requeue 7"]),
    ],
)
def test_only_a_job_that_has_lost_the_node_of_its_script_is_requeued(monkeypatch, changes, commands):
    given = []
    monkeypatch.setattr(sentinel, "this_job", lambda: dict(word.split("=") for word in f"{JOB} {changes}".split()))
    monkeypatch.setattr(sentinel, "ask_slurm", lambda command: given.append(" ".join(command)))
    assert sentinel.requeue_if_lost("n1") == bool(commands)
    assert given == commands


def test_after_sigterm_the_memory_is_freed_although_ranks_are_still_saving(monkeypatch, tmp_path):
    monkeypatch.setattr(sweep, "MEMORY", tmp_path)
    for name in ("mine", "other"):
        sweep.memory_of(name, 1).mkdir(parents=True)
    seen_by_ranks = []

    def has_processes(name):
        seen_by_ranks.append(sweep.memory_of(name).exists())
        return len(seen_by_ranks) < 2

    monkeypatch.setattr(sentinel, "has_processes", has_processes)
    monkeypatch.setattr(sentinel, "this_job", dict)
    monkeypatch.setattr(sentinel, "SIGNALS", ())
    monkeypatch.setattr(sentinel, "_SECONDS_FOR_RANKS", -1)
    monkeypatch.setattr(signal, "sigtimedwait", lambda *_: SimpleNamespace(si_signo=signal.SIGTERM))
    sentinel._watch("mine", tmp_path / "folder", "n1", 2)
    assert seen_by_ranks == [True, False]
    assert [*tmp_path.iterdir()] == [sweep.memory_of("other")]
