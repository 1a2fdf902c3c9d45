"""One job at a time in a directory; nothing that a dead one left stops the next."""

from __future__ import annotations

import errno
import fcntl
import json
import multiprocessing
import os
import platform
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from hpctrain.errors import EnvironmentProblem, InputError
from hpctrain.launch import directory_lock
from hpctrain.launch.directory_lock import hold

HOLDER = """
import pathlib, sys
from hpctrain.launch.directory_lock import hold
with hold(pathlib.Path(sys.argv[1]), ""):
    print("held", flush=True)
    sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def no_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory_lock, "SECONDS_FOR_THE_DYING", 0.0)
    monkeypatch.setattr(directory_lock, "HEARTBEAT_SECONDS", 0.05)
    monkeypatch.setattr(directory_lock, "_MISSED_BEATS", 1200)  # on a busy machine too
    for name in ("SLURM_JOB_ID", "SLURM_RESTART_COUNT"):
        monkeypatch.delenv(name, raising=False)


def test_another_job_is_refused_with_the_name_of_the_first(tmp_path: Path) -> None:
    where = rf"process {os.getpid()} on {platform.node()}, since .*: use another\. If that job and its node .* remove "
    with hold(tmp_path, "use another"):
        with pytest.raises(InputError, match=where):
            hold(tmp_path, "use another").__enter__()
        with pytest.raises(InputError, match=where):  # the refused one has changed nothing
            hold(tmp_path, "use another").__enter__()
    with hold(tmp_path, "use another"):
        pass


def test_a_killed_job_leaves_nothing_that_stops_the_next(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HOLDER, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"held\n"
        with pytest.raises(InputError, match=f"process {process.pid} on"):
            hold(tmp_path, "").__enter__()
        process.kill()
    with hold(tmp_path, ""):
        pass


def test_a_job_that_slurm_starts_again_does_not_wait_for_its_lost_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    with hold(tmp_path, ""):
        with pytest.raises(InputError, match=r"\(Slurm job 7\)"):  # two steps of one job are two jobs
            hold(tmp_path, "").__enter__()
        monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
        with hold(tmp_path, ""):
            pass


def lacks(monkeypatch: pytest.MonkeyPatch, **answers: int) -> None:
    """A file system that answers `flock` or `fcntl` with this error; with 0 it grants a lock that nobody else sees."""

    def answer(number: int, *_: object) -> None:
        if number:
            raise OSError(number, os.strerror(number))

    for call, number in answers.items():
        monkeypatch.setattr(fcntl, call, partial(answer, number))


def on_host(monkeypatch: pytest.MonkeyPatch, name: str, pid: int) -> None:
    monkeypatch.setattr(platform, "node", lambda: name)
    monkeypatch.setattr(os, "getpid", lambda: pid)


@pytest.mark.parametrize(
    ("answers", "second_host"),
    [
        pytest.param({"flock": 524}, "a", id="DVS"),
        pytest.param({"flock": 524, "fcntl": 524}, "b", id="DVS without any lock"),
        pytest.param({"flock": 0}, "b", id="GPFS"),
        pytest.param({"flock": 0, "fcntl": 0}, "b", id="Lustre with localflock"),
        pytest.param({"flock": errno.ENOSYS, "fcntl": errno.ENOSYS}, "a", id="Lustre with noflock"),
        pytest.param({"flock": errno.ENOLCK, "fcntl": errno.ENOLCK}, "b", id="NFS without its lock daemon"),
        pytest.param({"fcntl": errno.EINVAL}, "a", id="a kernel without OFD locks"),
    ],
)
def test_the_first_job_runs_and_the_second_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers: dict[str, int], second_host: str
) -> None:
    lacks(monkeypatch, **answers)
    on_host(monkeypatch, "a", 1)
    with hold(tmp_path, ""), monkeypatch.context() as second:
        on_host(second, second_host, 2)
        with pytest.raises(InputError, match="process 1 on a"):
            hold(tmp_path, "").__enter__()
    on_host(monkeypatch, second_host, 2)
    monkeypatch.setattr(time, "sleep", lambda seconds: pytest.fail("it waits for a job that has ended"))
    with hold(tmp_path, ""):
        pass


def test_record_locks_alone_keep_a_job_out(tmp_path: Path) -> None:
    """As between two nodes of GPFS."""
    probe = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    with hold(tmp_path, ""):
        (tmp_path / ".lock").read_text()  # this would end an ordinary record lock
        done = subprocess.run([sys.executable, "-c", probe, tmp_path / ".lock"], capture_output=True, check=False)
    assert b"BlockingIOError" in done.stderr


def test_a_job_that_takes_only_a_flock_is_seen_and_kept_out(tmp_path: Path) -> None:
    with (tmp_path / ".lock").open("w") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        print('{"host": "old", "pid": 5}', file=other, flush=True)
        with pytest.raises(InputError, match="process 5 on old"):
            hold(tmp_path, "").__enter__()
    with hold(tmp_path, ""), (tmp_path / ".lock").open() as other, pytest.raises(BlockingIOError):
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_a_job_is_not_kept_out_by_its_own_flock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS makes a record lock of a flock."""
    monkeypatch.setattr(fcntl, "flock", fcntl.lockf)
    with hold(tmp_path, ""), pytest.raises(InputError, match="in use"):
        hold(tmp_path, "").__enter__()


@pytest.mark.parametrize("content", ['{"host": "lost", "pid": 5, "heartbeat": 8}', "", "\0\0"])
def test_a_job_whose_heartbeat_has_stopped_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: str
) -> None:
    monkeypatch.setattr(directory_lock, "_MISSED_BEATS", 1)
    (tmp_path / ".lock").write_text(content)
    with hold(tmp_path, ""):
        assert json.loads((tmp_path / ".lock").read_text())["pid"] == os.getpid()


def test_other_errors_name_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lacks(monkeypatch, flock=errno.EIO)
    with pytest.raises(EnvironmentProblem, match=r"\.lock cannot be locked: Input/output error"):
        hold(tmp_path, "").__enter__()


def test_where_nothing_can_be_written_it_says_so(tmp_path: Path) -> None:
    with pytest.raises(EnvironmentProblem, match=r"\.lock cannot be written: No such file"):
        hold(tmp_path / "nowhere", "").__enter__()


def test_a_forked_process_does_not_keep_the_lock(tmp_path: Path) -> None:
    context = multiprocessing.get_context("fork")
    has_begun, is_over = context.Event(), context.Event()
    child = context.Process(target=lambda: (has_begun.set(), is_over.wait(60)))
    with hold(tmp_path, "wait"):
        child.start()
        assert has_begun.wait(60)  # it lets go when it first runs
    try:
        with hold(tmp_path, "wait"):
            assert child.is_alive()
    finally:
        is_over.set()
        child.join()
