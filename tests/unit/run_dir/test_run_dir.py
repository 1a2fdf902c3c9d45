from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

import pytest

from hpctrain.errors import EnvironmentProblem
from hpctrain.job.settings import Run
from hpctrain.run_dir.run_dir import RunDir


@pytest.fixture(autouse=True)
def _in_a_fresh_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_names_of_the_files() -> None:
    run_dir = RunDir(Path("r"))
    names = [
        run_dir.job,
        run_dir.environment,
        run_dir.preparation,
        run_dir.begin,
        run_dir.metrics,
        run_dir.summary,
        run_dir.steps,
        run_dir.curves,
        run_dir.trace,
        run_dir.prometheus,
        run_dir.tensorboard,
        run_dir.mlflow,
    ]
    assert [str(path) for path in names] == [
        "r/job.json",
        "r/environment.json",
        "r/preparation.npz",
        "r/run.json",
        "r/metrics.jsonl",
        "r/summary.json",
        "r/steps.npz",
        "r/curves.png",
        "r/trace.json",
        "r/metrics.prom",
        "r/tensorboard",
        "r/mlflow",
    ]
    assert run_dir.checkpoints == Path("r/checkpoints")
    assert run_dir.rank_log(7) == Path("r/logs/rank-0007.log")


def test_a_new_run_directory_each_time() -> None:
    opened = [RunDir.open(Run(name="digits")).path for _ in range(4)]
    assert len(set(opened)) == 4
    for path in opened:
        assert re.fullmatch(r"runs/digits/\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d(-\d+)?", str(path))
        assert sorted(child.name for child in path.iterdir()) == ["checkpoints", "logs"]
    assert os.readlink("runs/digits/latest") == opened[0].name
    RunDir(opened[-1]).make_latest()
    assert os.readlink("runs/digits/latest") == opened[-1].name
    assert sorted(child.name for child in Path("runs/digits").iterdir()) == sorted(
        [*(p.name for p in opened), "latest"]
    )


def test_a_given_run_directory_is_made_and_used_again(tmp_path: Path) -> None:
    run = Run(dir=str(tmp_path / "a/b"))
    assert RunDir.open(run).path == tmp_path / "a/b"
    RunDir.open(run).job.write_text("kept")
    assert RunDir.open(run).job.read_text() == "kept"
    assert not Path("runs").exists()


def test_a_run_directory_that_cannot_be_made(tmp_path: Path) -> None:
    Path("runs").touch()
    with pytest.raises(
        EnvironmentProblem, match=rf"runs/digits cannot be created \(in {tmp_path}\): Not a directory; set"
    ):
        RunDir.open(Run(name="digits"))
    with pytest.raises(EnvironmentProblem, match=r"runs cannot be created .*run\.dir=\.\.\."):
        RunDir.open(Run(dir="runs"))


def test_a_file_system_without_links_is_good_enough(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any) -> None:
        raise OSError(95, "Operation not supported")

    monkeypatch.setattr(Path, "symlink_to", refuse)
    assert RunDir.open(Run(name="digits")).path.is_dir()
    assert not Path("runs/digits/latest").exists()
