import os
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest

import hpctrain
from hpctrain.comm.flight_log import read
from hpctrain.comm.solo import Solo
from hpctrain.errors import SettingsError
from hpctrain.launch.watchdog import Watchdog, watchdog_of_process


def run(script: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run a script that keeps its temporary files in a folder."""
    environment = {**os.environ, "TMPDIR": str(folder), "PYTHONPATH": str(Path(hpctrain.__file__).parents[1])}
    return subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True)


def test_a_script_has_a_record_while_it_runs_and_leaves_none(tmp_path: Path) -> None:
    script = "import hpctrain, os; hpctrain.init().barrier(); print(*os.listdir(os.environ['TMPDIR']))"
    (name,) = run(script, tmp_path).stdout.split()
    assert name.startswith("hpctrain-")
    assert "-rank-0000-" in name
    assert name.endswith(".flight")
    assert list(tmp_path.iterdir()) == []


def test_the_record_of_a_script_with_a_run_stays_in_its_directory(tmp_path: Path) -> None:
    run(f"import hpctrain\nwith hpctrain.Run(dir={str(tmp_path / 'run')!r}) as run: run.world.barrier()", tmp_path)
    assert [*tmp_path.rglob("*.flight")] == [tmp_path / "run" / "logs" / "rank-0000.flight"]
    assert "barrier" in [record.name for record in read(tmp_path / "run" / "logs" / "rank-0000.flight").records]


def test_a_script_that_does_not_come_to_its_end_leaves_its_record(tmp_path: Path) -> None:
    run("import hpctrain, os; hpctrain.init().barrier(); os.abort()", tmp_path)
    (path,) = tmp_path.glob("*.flight")
    assert read(path).records[-1].name == "barrier"


def test_a_forked_process_does_not_end_the_record_of_its_parent(tmp_path: Path) -> None:
    script = """
import hpctrain, os, sys
world = hpctrain.init()
child = os.fork()
if child == 0:
    sys.exit()
os.waitpid(child, 0)
print(world.calls.recorder.path.exists())
"""
    assert run(script, tmp_path).stdout == "True\n"


def test_joining_again_finds_the_same_world(tmp_path: Path) -> None:
    script = """
import hpctrain, os, warnings
world = hpctrain.init(stall_seconds=5)
assert world is hpctrain.init() is hpctrain.init(stall_seconds=5) is hpctrain.init(check=True, stall_seconds=6)
assert world.calls.checked
for other in {"stall_seconds": 0}, {"check": False}, {"device_path": "staged", "stall_action": "stop"}:
    with warnings.catch_warnings(record=True) as caught:
        assert hpctrain.init(**other) is world
    print(caught[0].message)
world.close()
again = hpctrain.init(stall_seconds=7)
again.barrier()
print(len(os.listdir(os.environ["TMPDIR"])), again.calls.checked, again.calls.recorder.log().records[-1].name)
"""
    told = run(script, tmp_path).stdout.splitlines()
    assert told[0].startswith("init(stall_seconds=0) has no effect: this process has already joined the other ranks")
    assert told[1].startswith("init(check=False) has no effect")
    assert told[2].startswith("init(device_path='staged') has no effect")
    assert told[3] == "1 False barrier"
    assert watchdog_of_process(0, 1) is watchdog_of_process(0, 1)


def test_where_no_file_can_be_made_there_is_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "nowhere"))
    watchdog = Watchdog(0, 1)
    watchdog.record_to_temporary_file()
    assert watchdog.recorder.path is None


@pytest.mark.parametrize("seconds", [0, float("inf")])
def test_who_wants_no_reports_gets_no_thread(seconds: float) -> None:
    class NoSplit(Solo):
        def split(self, color: int, key: int = 0) -> Solo:
            raise AssertionError

    before = set(threading.enumerate())
    Watchdog(0, 1).watch_stalls(NoSplit(), seconds, print)
    assert set(threading.enumerate()) <= before


@pytest.mark.parametrize("settings", [{"stall_action": "kill"}, {"stall_seconds": -1}, {"stall_seconds": float("nan")}])
def test_wrong_settings_are_refused(settings: dict) -> None:
    with pytest.raises(SettingsError, match='the action must be "report" or "stop", and the seconds at least 0'):
        hpctrain.init(**settings)
