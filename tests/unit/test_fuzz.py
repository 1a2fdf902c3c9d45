"""The targets of `make fuzz` with seeded mutations, and bugs that its harness must notice."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.fuzz.target import TESTS


def run(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(TESTS), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=600)


def test_changed_files_are_read_right_or_refused_by_name(tmp_path: Path) -> None:
    done = run(tmp_path, "support.fuzz", "--cases", "6000")
    assert done.returncode == 0, done.stdout + done.stderr
    counts = [(int(read), int(refused)) for read, refused in re.findall(r"(\d+) read, (\d+) refused", done.stdout)]
    assert sum(map(sum, counts)) == 6000
    assert all(read and refused for read, refused in counts), done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "report"),
    [
        ("gap", "AssertionError: wrong values"),
        ("exception", "ZeroDivisionError"),
        ("vague", "names neither a file nor a setting"),
        ("hang", "no end after"),
        ("memory", "MemoryError"),
        ("outside", "outside its folder"),
        ("socket", "it calls socket.__new__"),
        ("command", "it calls subprocess.Popen"),
        ("import", "it imports colorsys"),
    ],
)
def test_a_planted_bug_is_noticed_and_its_case_is_kept(tmp_path: Path, bug: str, report: str) -> None:
    done = run(
        tmp_path,
        "support.fuzz.planted",
        bug,
        *(["manifest", "--cases=6000"] if bug == "gap" else ["idx", "--cases=40"]),
    )
    assert done.returncode == 1
    assert report in done.stdout, done.stdout + done.stderr
    replay = f"--replay={min((tmp_path / 'build/fuzz').iterdir())}"
    assert "1 refused" in run(tmp_path, "support.fuzz", replay).stdout
