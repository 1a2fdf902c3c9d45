"""A run seen through its files: before it begins, on the way, continued, and ended in every way."""

from __future__ import annotations

import dataclasses
import json
import os
import time
import tracemalloc
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from hpctrain.run.reporters.reporter import RunInfo
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.watch.rank_states import RankState
from hpctrain.watch.snapshot import RunSnapshot, Watcher

INFO = RunInfo("job", Path("r"), 2, 1, 1, "none", "MPI", "cpu", "s", "m", 10, "d", 64, 5, 40, 0, 1.0, ("shared cores",))


@pytest.fixture
def run_dir(tmp_path: Path) -> RunDir:
    (tmp_path / "logs").mkdir()
    return RunDir(tmp_path)


def write(path: Path, text: str, age: float = 0.0) -> None:
    """`age`: seconds since."""
    path.write_text(text)
    os.utime(path, (time.time() - age,) * 2)


def begin(run_dir: RunDir, age: float = 0.0, **changes: Any) -> None:
    info = dataclasses.asdict(dataclasses.replace(INFO, **changes))
    write(run_dir.begin, json.dumps({**info, "run_dir": "r", "added_later": 1}), age)


def step(number: int) -> str:
    return json.dumps({"step": number, "loss": 1.0, "accuracy": None, "seconds": {"compute": 0.5, "data": 0.25}}) + "\n"


def test_a_run_that_has_not_begun(tmp_path: Path) -> None:
    snapshot = Watcher(RunDir(tmp_path / "none")).look()
    assert (snapshot.status, snapshot.exit_code, snapshot.step, snapshot.seconds, snapshot.seconds_left) == (
        "not begun",
        None,
        0,
        {},
        None,
    )


def test_a_run_on_its_way(run_dir: RunDir) -> None:
    watcher = Watcher(run_dir)
    begin(run_dir)
    run_dir.metrics.write_text(step(10) + '{"step": 11, "test_loss": 2.0}\n{"step": 20, "lo')
    snapshot = watcher.look()
    assert (snapshot.status, snapshot.exit_code, snapshot.step) == ("running", None, 11)
    assert (len(snapshot.steps), len(snapshot.lines)) == (1, 2)
    assert snapshot.seconds == {"compute": 0.5, "data": 0.25}
    assert snapshot.seconds_left == pytest.approx(29 * 0.75)
    with run_dir.metrics.open("a") as file:
        file.write('ss": 1.0, "seconds": {"compute": 0.25}}\n')
    snapshot = watcher.look()
    assert (snapshot.step, snapshot.seconds) == (20, {"compute": 0.375, "data": 0.125})


def test_a_run_that_continues_has_one_curve(run_dir: RunDir) -> None:
    watcher = Watcher(run_dir)
    begin(run_dir, age=9)
    run_dir.metrics.write_text(step(10) + step(20))
    write(run_dir.summary, '{"status": "preempted", "startup_seconds": 1.0}', age=5)
    assert (watcher.look().status, watcher.look().exit_code) == ("preempted", 75)
    begin(run_dir, first_step=15, startup_seconds=1.1)  # the summary is now that of an earlier part
    write(run_dir.path / "new", step(10))
    (run_dir.path / "new").replace(run_dir.metrics)
    snapshot = watcher.look()
    assert (snapshot.status, snapshot.exit_code, snapshot.step) == ("running", None, 15)
    assert [line["step"] for line in snapshot.lines] == [10]


@pytest.mark.parametrize(
    ("summary", "status", "code"),
    [
        ('{"status": "completed"}', "completed", 0),
        ('{"status": "preempted"}', "preempted", 75),
        ('{"status": "failed", "error": "rank 1: it"}', "failed", 1),
        ("{}", "failed", 1),
        ('{"status": "comp', "running", None),
        ("[]", "running", None),
    ],
)
def test_the_summary_says_how_it_ended(run_dir: RunDir, summary: str, status: str, code: int | None) -> None:
    begin(run_dir, age=1)
    run_dir.summary.write_text(summary)
    snapshot = Watcher(run_dir).look()
    assert (snapshot.status, snapshot.exit_code) == (status, code)


def test_a_run_that_failed_before_it_began_has_ended(run_dir: RunDir) -> None:
    run_dir.summary.write_text('{"status": "failed"}')
    assert Watcher(run_dir).look().exit_code == 1


def test_a_run_without_logs_of_which_nothing_is_heard(run_dir: RunDir) -> None:
    begin(run_dir, age=100)
    assert Watcher(run_dir).look().status == "silent"
    run_dir.metrics.write_text(step(1))
    assert Watcher(run_dir).look().status == "running"


def snapshot_of(run_dir: RunDir, *ended: bool, age: float = 30.0) -> RunSnapshot:
    ranks = [RankState(rank, "node", None, 0.0, None, is_over) for rank, is_over in enumerate(ended)]
    return RunSnapshot(run_dir, INFO, [], None, [], "", ranks, now=100.0, heard=100.0 - age, world_size=2)


def test_a_run_whose_ranks_are_gone_was_killed(run_dir: RunDir) -> None:
    killed = snapshot_of(run_dir, True, True)
    assert (killed.status, killed.exit_code) == ("killed", 1)
    assert snapshot_of(run_dir, True, False).exit_code is None
    assert snapshot_of(run_dir, True).exit_code is None  # of the other one nothing is known
    assert snapshot_of(run_dir, True, True, age=1.0).exit_code is None  # the summary may be on its way


START, BEGIN = "INFO rank 0 of 2 on node", "INFO RunInfo(name='job', ...)"
PREEMPTED = {"status": "preempted", "startup_seconds": 0.7}  # of an earlier start than INFO's
FAILED = {"status": "failed", "error": "rank 1: ValueError: it"}
TRACEBACK = "Traceback (most recent call last):"


def log(run_dir: RunDir, rank: int, *messages: str, age: float = 0.0, zone: bool = True) -> None:
    """Add lines; earlier versions wrote no zone."""
    moment = datetime.fromtimestamp(time.time() - age)
    stamp = moment.astimezone().isoformat(" ", "milliseconds") if zone else f"{moment:%Y-%m-%d %H:%M:%S},000"
    with run_dir.rank_log(rank).open("a") as file:
        file.writelines(f"{line}\n" if line == TRACEBACK else f"{stamp} {line}\n" for line in messages)


@pytest.mark.parametrize("zone", [True, False])
@pytest.mark.parametrize("newest", ["run.json", "summary.json"])
@pytest.mark.parametrize(
    ("summary", "of_rank_0", "of_rank_1", "age", "status"),
    [
        ({"status": "completed"}, [START, BEGIN], [], 1e5, "completed"),
        (None, [START, BEGIN], [], 1e5, "silent"),
        (None, [START, BEGIN], [], 0, "running"),
        # continued after a stop
        (PREEMPTED, [START, BEGIN, START, BEGIN], [], 0, "running"),
        (PREEMPTED, [START, BEGIN, START, BEGIN], [], 1e5, "silent"),
        (PREEMPTED | {"startup_seconds": 1.0}, [START, BEGIN, START, BEGIN], [], 0, "preempted"),
        (PREEMPTED, [START, BEGIN, START, BEGIN, "INFO preempted after step 9"], [], 0, "preempted"),  # without steps
        # started again: it reads its data, was refused, or was killed before it began
        (PREEMPTED | {"startup_seconds": 1.0}, [START, BEGIN, START], [], 0, "running"),
        (PREEMPTED | {"startup_seconds": 1.0}, [START, BEGIN, START, TRACEBACK], [], 0, "preempted"),
        (PREEMPTED | {"startup_seconds": 1.0}, [START, BEGIN, START], [], 1e5, "preempted"),
        # continued after a failure
        (FAILED, [START, BEGIN, START, BEGIN], [START, TRACEBACK, START], 0, "running"),
        (FAILED, [START, BEGIN, START, BEGIN], [START, START, TRACEBACK], 0, "failed"),
        (FAILED, [START, BEGIN, START, BEGIN], [START, START, "ERROR failed: it"], 1e5, "failed"),
        (FAILED, [START, BEGIN, "INFO rank 0 of 1 on node", BEGIN], [START, TRACEBACK], 0, "running"),
    ],
)
def test_the_state_does_not_depend_on_the_times_of_files(
    run_dir: RunDir,
    summary: dict[str, Any] | None,
    of_rank_0: list[str],
    of_rank_1: list[str],
    age: float,
    status: str,
    newest: str,
    zone: bool,
) -> None:
    begin(run_dir, age=0 if newest == "run.json" else 500)
    if summary is not None:
        write(run_dir.summary, json.dumps(summary), age=0 if newest == "summary.json" else 500)
    log(run_dir, 0, *of_rank_0, age=age, zone=zone)
    log(run_dir, 1, *of_rank_1, age=age, zone=zone)
    assert Watcher(run_dir).look().status == status


def test_without_logs_the_summary_is_compared_with_run_json(run_dir: RunDir) -> None:
    write(run_dir.summary, json.dumps({"status": "completed", "startup_seconds": 1.0}), age=500)
    begin(run_dir)
    assert Watcher(run_dir).look().status == "completed"
    begin(run_dir, startup_seconds=1.1)
    assert Watcher(run_dir).look().status == "running"


def test_new_metrics_are_a_sign_of_life(run_dir: RunDir) -> None:
    begin(run_dir)
    log(run_dir, 0, START, BEGIN, age=1e5)
    run_dir.metrics.write_text(step(1))
    watcher = Watcher(run_dir)
    assert watcher.look().status == "silent"
    with run_dir.metrics.open("a") as file:
        file.write(step(2))
    assert watcher.look().status == "running"


def test_notes_are_those_since_it_began(run_dir: RunDir) -> None:
    begin(run_dir)
    log(run_dir, 0, START, "WARNING note: old", START, BEGIN, "WARNING note: step 3 skipped", "INFO no", TRACEBACK)
    assert Watcher(run_dir).look().notes == ["shared cores", "step 3 skipped"]


def test_the_newest_stall_of_this_run(run_dir: RunDir) -> None:
    begin(run_dir)
    log(run_dir, 0, START, BEGIN)
    run_dir.rank_log(1).write_text(
        "".join(f"2026-11-21 10:15:3{rank},000 ERROR rank {rank} has waited for 301 s\n" for rank in range(2))
    )
    assert Watcher(run_dir).look().stall == "10:15:31 rank 1 has waited for 301 s"
    log(run_dir, 1, START)
    assert Watcher(run_dir).look().stall == ""


def test_memory_does_not_grow_with_the_run(run_dir: RunDir) -> None:
    """The files have 25 MB and 3 MB; all lines as objects would take 200 MB."""
    begin(run_dir)
    line = '{"step": %d, "loss": 1.0, "more": "' + "x" * 200 + '", "seconds": {"compute": 0.5}}\n'
    with run_dir.metrics.open("w") as file:
        file.writelines(line % number for number in range(1, 100_001))
    log(run_dir, 0, START, BEGIN, *[f"WARNING note: {'x' * 1000}"] * 3000)
    watcher = Watcher(run_dir)
    tracemalloc.start()
    try:
        snapshot = watcher.look()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 10e6
    assert (snapshot.lines[0]["step"], snapshot.step) == (1, 100_000)
    assert watcher.look().lines is snapshot.lines  # nothing new: no work


def test_what_is_half_written_or_of_another_version_is_waited_for(run_dir: RunDir) -> None:
    for text in ("", '{"name": "job"', '{"name": "job"}', "[]"):
        run_dir.begin.write_text(text)
        assert Watcher(run_dir).look().info is None
