"""What a run has written, read as a user's script would read it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any


def summary(run_dir: Path) -> dict[str, Any]:
    return json.loads((run_dir / "summary.json").read_text())


def metric_lines(run_dir: Path) -> list[dict[str, Any]]:
    """Of steps and of evaluations, in the order in which they were written."""
    return [json.loads(line) for line in (run_dir / "metrics.jsonl").read_text().splitlines()]
