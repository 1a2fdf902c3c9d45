"""What is written into the run directory of a run that failed."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from hpctrain.run.session import Session
from hpctrain.run_dir.run_dir import RunDir


def test_a_failure_replaces_no_summary_of_an_earlier_run_that_was_not_gone_on_from(tmp_path: Path) -> None:
    world: Any = SimpleNamespace(group=SimpleNamespace(rank=1, size=2, num_nodes=1))
    session = Session(world, run_dir=RunDir(tmp_path))

    def told() -> str:
        session.write_failure(MemoryError("killed"))
        return str(json.loads(session.run_dir.summary.read_text())["status"])  # type: ignore[union-attr]

    assert told() == "failed"
    (tmp_path / "summary.json").write_text('{"status": "completed"}')
    assert told() == "completed"
    session.owns_summary = True
    assert told() == "failed"


def test_a_full_disk_hides_no_failure(tmp_path: Path) -> None:
    world: Any = SimpleNamespace(group=SimpleNamespace(rank=0, size=1, num_nodes=1))
    session = Session(world, run_dir=RunDir(tmp_path / "missing"))
    assert session.write_failure(ZeroDivisionError("a/0"))["error"] == "rank 0: ZeroDivisionError: a/0"
