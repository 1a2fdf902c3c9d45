"""Notes are in the log of rank 0, whatever becomes of standard output."""

from __future__ import annotations

import logging
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpctrain.run.reporters.rank_log import RankLog, log_file
from hpctrain.run.reporters.reporter import StepRecord
from hpctrain.run_dir.run_log import RunLog


def test_notes_and_checkpoints(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    journal = RankLog(logging.getLogger("journal"))
    journal.on_note("step 3 skipped: 100% of it")
    journal.on_checkpoint(10, Path("c/step-10"))
    assert [(record.levelname, record.message) for record in caplog.records] == [
        ("WARNING", "note: step 3 skipped: 100% of it"),
        ("INFO", "step 10: checkpoint c/step-10"),
    ]


def test_a_step_is_logged_now_and_then(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    caplog.set_level(logging.INFO)
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("hpctrain.run.reporters.rank_log.time", clock)
    journal = RankLog(logging.getLogger("journal"))
    for step in range(1, 50):
        clock.monotonic = lambda step=step: float(step)
        journal.on_step(StepRecord(step, 0, 1.0, None, 0.1, 8, {}))
    assert caplog.messages == ["step 20", "step 40"]


def test_a_note_is_one_line_that_watch_reads(tmp_path: Path) -> None:
    log = logging.Logger("journal")
    log.addHandler(handler := log_file(tmp_path / "log"))
    log.info("rank 0 of 2 on node")
    RankLog(log).on_note('column "Größe\x1b[2J\udcff\n2026-01-01 10:00:00,000 INFO rank 0 of 9 on x"')
    handler.close()
    start = RunLog(tmp_path / "log").newest_start()
    assert (start.number, start.world_size) == (1, 2)
    assert list(start.notes) == [r'column "Größe\x1b[2J\xff\n2026-01-01 10:00:00,000 INFO rank 0 of 9 on x"']


def test_a_log_on_a_full_disk_is_closed_without_an_error() -> None:
    handler = log_file(Path("/dev/full"))
    handler.emit(logging.makeLogRecord({"msg": "failed"}))
    handler.close()
    assert handler.stream is None
