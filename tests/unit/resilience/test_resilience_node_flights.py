"""Flight records and logs stay on their node, and reach the run directory when they are needed."""

from __future__ import annotations

import logging
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.threads_world import run

from hpctrain import flight
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.flight_log import NOBODY, read_all, words_of
from hpctrain.comm.flight_recorder import FlightRecorder
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.errors import InputError
from hpctrain.resilience.node_flights import NodeFlights, is_on_local_disk
from hpctrain.run.reporters.rank_log import HeldLog
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.supervise.stalls import StallCheck
from hpctrain.watch.rank_states import RankReader

STORED = Path(__file__).with_name("node-0000.flight")  # of format 1


@pytest.fixture
def run_dir(tmp_path: Path) -> RunDir:
    (tmp_path / "logs").mkdir()
    return RunDir(tmp_path)


def node_of(run_dir: RunDir, node: int) -> tuple[tuple[FlightRecorder, ...], tuple[NodeFlights, ...]]:
    """Three of 1,600 ranks, each in its first call."""

    def on_rank(comm: Communicator) -> tuple[FlightRecorder, NodeFlights]:
        recorder = FlightRecorder(3 * node + comm.rank, 1600)
        enter(recorder, 1)
        return recorder, NodeFlights(comm, recorder, run_dir.node_flights(node))

    return tuple(zip(*run(3, on_rank), strict=True))


def enter(recorder: FlightRecorder, number: int) -> None:
    recorder.begin(number, 0, NOBODY, words_of("barrier", "", "", "0-1599", "a.py:1"), TrafficCounter())


def newest(path: Path) -> list[int]:
    return [log.records[-1].number for log in read_all(path)]


def test_a_node_at_work_copies_rarely(run_dir: RunDir) -> None:
    recorders, flights = node_of(run_dir, 1)
    copies = set()
    for second in range(0, 250, 5):
        enter(recorders[1], second)
        flights[0].look(second)
        flights[2].look(second)
        copies.add(newest(run_dir.node_flights(1))[1])
    assert copies == {0, 100, 200}


@pytest.mark.parametrize("awake", [0, 2])
def test_a_node_that_stands_still_copies_once(run_dir: RunDir, awake: int) -> None:
    recorders, flights = node_of(run_dir, 1)
    flights[0].look(0)
    enter(recorders[1], 2)
    for second in range(5):
        flights[awake].look(second)
    assert newest(run_dir.node_flights(1)) == [1, 2, 1]
    run_dir.remove_flights()
    flights[awake].look(5)
    assert run_dir.flights() == []


def test_the_supervisor_follows_the_calls_of_rank_0(run_dir: RunDir) -> None:
    recorders, flights = node_of(run_dir, 0)
    check, silences = StallCheck(0, 1), []
    for second, rank in enumerate([0, 0, 1, 1, 0]):
        enter(recorders[rank], second)
        flights[0].look(second)
        check.cause(SimpleNamespace(dir=run_dir.path, old_stalls="", stall_seconds=0), None, second)
        silences.append(check.silent_seconds(second))
    assert silences == [0, 0, 1, 2, 0]


def test_flight_and_watch_read_copies(run_dir: RunDir, capsys: pytest.CaptureFixture[str]) -> None:
    run_dir.node_flights(0).write_bytes(STORED.read_bytes())
    node_of(run_dir, 1)[1][1].copy()
    assert [state.rank for state in RankReader(run_dir).look(1600)] == [*range(6)]
    assert flight.main([str(run_dir.path)]) == 0
    assert "ranks 0-5: in barrier, call 1 of ranks 0-1599" in capsys.readouterr().out


@pytest.mark.parametrize("length", [10, 16, 100])
def test_a_cut_copy_is_refused(tmp_path: Path, length: int) -> None:
    (tmp_path / "cut").write_bytes(STORED.read_bytes()[:length])
    with pytest.raises(InputError, match="cut cannot be read"):
        newest(tmp_path / "cut")


def test_the_innermost_mount_decides_whether_a_folder_is_local(tmp_path: Path) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_text("/dev/a / ext4 rw 0 0\nb:/c /my\\040runs lustre rw 0 0\nnone /my\\040runs/ram tmpfs rw 0 0\n")
    found = [is_on_local_disk(Path(path), mounts) for path in ("/my", "/my runs/a", "/my runs/ram/a")]
    assert found == [True, False, True]


def test_a_log_gets_its_file_with_the_first_warning(tmp_path: Path) -> None:
    log, handler = logging.Logger("held"), HeldLog(tmp_path / "log")
    log.addHandler(handler)
    for number in range(2000):
        log.info("%d", number)
    assert not (tmp_path / "log").exists()
    log.warning("trouble")
    log.info("later")
    handler.close()
    words = [line.split()[-1] for line in (tmp_path / "log").read_text().splitlines()]
    assert words == ["0", *map(str, range(1002, 2000)), "trouble", "later"]
