"""The example of docs/howto/save_and_load.md continues on another mesh as if it had not stopped."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest


@pytest.mark.slow
def test_stages_save_and_replicas_continue(launch: Callable, tmp_path: Path) -> None:
    def losses(file: str, *arguments: str, ranks: int) -> list[float]:
        script = "python", "examples/resumed_loop.py", f"--file={tmp_path / file}"
        done = launch(*script, *arguments, ranks=ranks, timeout=120)
        assert done.returncode == 0
        return [float(loss) for loss in re.findall(r"loss ([\d.]+)", done.stdout)]

    expected = losses("alone.pt", "--epochs=3", ranks=1)
    found = losses("last.pt", "--epochs=1", "--pipeline=2", ranks=2) + losses("last.pt", "--epochs=3", ranks=2)
    assert len(found) == 3
    assert found == pytest.approx(expected, rel=1e-4)
