"""Starting the script of a part, and reading what its run directory says."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness import launch
from benchmarks.harness.machine import ROOT

STOPPED = 75  # the exit code of a run that can be resumed


class RunError(Exception):
    """A run has not done what its layout says, so its figures do not count."""


def train(part: str, run_dir: Path, options: Sequence[object], ranks: int = 2, *, code: int = 0) -> None:
    """Run the part's script through mpirun. Raises RunError unless it ends with this exit code."""
    _wait(launch.start(_script(part, run_dir, options), ranks), code)


def train_supervised(part: str, run_dir: Path, options: Sequence[object], ranks: int = 2) -> None:
    """Run the part's script under `hpctrain supervise`. Raises RunError unless it completes."""
    mpirun = launch.PYTHON.with_name("mpirun")
    supervise = [str(launch.PYTHON), "-m", "hpctrain", "supervise", "--ranks", str(ranks), "--launcher", str(mpirun)]
    command = [*supervise, "--", *_script(part, run_dir, options)]
    _wait(subprocess.Popen(command, cwd=ROOT, env=os.environ | launch.ENVIRONMENT, stdin=subprocess.DEVNULL), 0)


def summary(run_dir: Path) -> dict[str, Any]:
    """The summary of the last start."""
    return json.loads((run_dir / "summary.json").read_text(encoding="utf-8"))


def restarts(run_dir: Path) -> list[dict[str, Any]]:
    """The failures that the supervisor has recovered from."""
    file = run_dir / "restarts.json"
    if not file.exists():
        return []
    return json.loads(file.read_text(encoding="utf-8"))["restarts"]


def logged(run_dir: Path, name: str) -> list[float]:
    """All values of a metric, in their order."""
    lines = map(json.loads, (run_dir / "metrics.jsonl").read_text(encoding="utf-8").splitlines())
    # A value that is not finite is logged as null or as text.
    return [float("nan" if line[name] is None else line[name]) for line in lines if name in line]


def _script(part: str, run_dir: Path, options: Sequence[object]) -> list[str]:
    return ["-m", f"benchmarks.reproduce.{part}_rank", str(run_dir), *map(str, options)]


def _wait(launcher: subprocess.Popen[bytes], expected_code: int) -> None:
    try:
        code = launcher.wait()
    finally:
        if launcher.poll() is None:  # this process was interrupted
            launcher.terminate()
            launcher.wait()
    if code != expected_code:
        raise RunError(f"the run ended with exit code {code}, not {expected_code}")
