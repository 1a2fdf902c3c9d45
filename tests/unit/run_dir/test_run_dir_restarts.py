"""A stored restarts.json of format 1, and all that shows it."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from hpctrain.launch.supervision import Supervision
from hpctrain.run.reporters.console import results
from hpctrain.run.reporters.curves import draw
from hpctrain.run_dir.restarts import RestartHistory
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.watch.rank_states import RankState
from hpctrain.watch.rich_screen import lines
from hpctrain.watch.snapshot import Watcher

STORED = RunDir(Path(__file__).parent)
STEPS = [{"step": step, "loss": 1.0, "samples_per_second": 1.0, "seconds": {"compute": 1.0}} for step in (10, 20, 30)]
TOTALS = "3 restarts, 9 lost steps, goodput 75%"


@pytest.fixture
def run_dir(tmp_path):
    shutil.copy(STORED.restarts, tmp_path)
    run_dir = RunDir(tmp_path)
    run_dir.metrics.write_text("".join(f"{json.dumps(step)}\n" for step in STEPS))
    Supervision(tmp_path, 1).mark(run_dir.supervised)
    return run_dir


def test_it_is_written_as_it_was_read(run_dir):
    RestartHistory.read(STORED).write(run_dir)
    assert json.loads(run_dir.restarts.read_text()) == json.loads(STORED.restarts.read_text())


@pytest.mark.parametrize("change", [('"format": 1', '"format": 2'), ("1010.0", "null"), ("]", "")])
def test_another_format_or_a_damaged_file_is_not_shown(run_dir, change):
    run_dir.restarts.write_text(STORED.restarts.read_text().replace(*change))
    assert Watcher(run_dir).look().history is None


def test_the_screen(run_dir):
    screen = [line.plain for line in lines(replace(Watcher(run_dir).look(), now=1040.0), 100, 40)]
    assert screen[0].endswith("3 restarts")
    _, node, rank, *_ = screen[screen.index(f"so far {TOTALS}") :]
    assert node.endswith("after step 27, 7 lost: lost node n7")
    assert rank.endswith("while starting: rank 1 was killed by SIGKILL")


def test_a_failed_run_has_not_ended_until_its_supervisor_has(run_dir):
    run_dir.summary.write_text('{"status": "failed", "error": "rank 1: it"}')
    failed = Watcher(run_dir).look()
    killed = replace(failed, summary=None, ranks=[RankState(0, "n", None, 0.0, None, True)], now=failed.now + 100)
    assert [(seen.status, seen.exit_code) for seen in (failed, killed)] == [("restarting", None)] * 2
    assert replace(killed, now=failed.now + 86400).status == "killed"
    assert replace(failed, summary={"status": "preempted"}).exit_code == 75
    Supervision(run_dir.path, 0).mark(None)
    assert Watcher(run_dir).look().exit_code == 1


def test_the_closing_report():
    rows = [*results({**RestartHistory.read(STORED).summary(), "goodput": 0.75})]
    assert rows == [("supervised", TOTALS), ("", "2 x rank 1 was killed by SIGKILL"), ("", "1 x lost node n7")]


def test_the_curves():
    pytest.importorskip("matplotlib")
    panel = draw(STEPS, "", RestartHistory.read(STORED), 0.75).axes[-1]
    assert panel.get_title("left") == TOTALS
    assert [text.get_text() for text in panel.texts] == ["2 x rank 1 was killed by SIGKILL", "1 x lost node n7"]
    assert [[*crosses.get_xdata()] for crosses in panel.lines] == [[12, 20], [27]]
