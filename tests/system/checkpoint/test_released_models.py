"""Stored runs on images, of tuned models and of a sweep give the results of the releases that wrote them.

scripts/make_model_fixtures.py makes them from git history.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from safetensors.numpy import load_file
from support.histories.commands import forget_process
from support.releases import stored_runs

import hpctrain
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.job.record import read_record
from hpctrain.launch.world import joined_world
from hpctrain.run_dir.run_dir import RunDir

RELEASES = ("54b92e8f", "176fc6ff", "95a82a29", "6321c297")
RUNS = [(release, name) for release in RELEASES for name in ("images", "tuned-images", "tuned-text")]
RUNS += [(release, "compat") for release in RELEASES[1:3]]


@pytest.fixture(autouse=True)
def as_own_process():
    """Joining a world sets variables, which the launches of later tests would inherit."""
    with mock.patch.dict(os.environ):
        yield
    forget_process()


def project_of(release: str, tmp_path: Path) -> Path:
    return Path(shutil.copytree(stored_runs(release, "models") / "project", tmp_path / "moved"))


def results_of(release: str, name: str) -> dict:
    return json.loads((stored_runs(release, "models") / "continued" / f"{name}.json").read_text())


def tolerance_of(name: str) -> float:
    """Tuned models compute in float32, the others in float64."""
    return 1e-5 if name.startswith("tuned") else 1e-9


def assert_same_weights(run: Path, release: str, name: str) -> None:
    checkpoint = Checkpoint(Folder(run / "checkpoints"), "step-00000008")
    expected = load_file(stored_runs(release, "models") / "continued" / f"{name}.safetensors")
    assert checkpoint.names("model")
    for weight in checkpoint.names("model"):
        np.testing.assert_allclose(checkpoint.read(f"model/{weight}"), expected[weight], 0, tolerance_of(name))


def infer(name: str, *words: str) -> None:
    """`hpctrain evaluate` or `hpctrain predict`, in this process."""
    module = import_module(f"hpctrain.inference.{name}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            module,
            "run_on_ranks",
            lambda parser, words, work: work(parser.parse_intermixed_args(words), joined_world()),
        )
        assert module.main(words) == 0


@pytest.mark.parametrize(("release", "name"), RUNS)
def test_a_run_evaluates_predicts_and_resumes_as_with_its_release(release, name, tmp_path, monkeypatch, capsys):
    import pyarrow.parquet

    monkeypatch.chdir(project_of(release, tmp_path))
    expected, run = results_of(release, name), f"run-{name}"

    infer("evaluate", run, "--out=scores.json")
    loss = json.loads(Path("scores.json").read_text())["loss"]
    assert loss == pytest.approx(expected["scores"]["loss"], abs=tolerance_of(name))
    assert ("begun with run.compat=0.2" in capsys.readouterr().out) == (name == "compat")

    new_data = ("--data=texts.jsonl", "--max-new-tokens=3") if name == "tuned-text" else ("--data=shapes",)
    infer("predict", run, *new_data, "--out=predictions")
    predictions = pyarrow.parquet.read_table("predictions").to_pydict()
    for column, values in expected["predictions"].items():
        assert predictions[column] == pytest.approx(values, abs=tolerance_of(name)), column

    capsys.readouterr()
    Path("empty.toml").touch()
    hpctrain.fit("empty.toml", f"run.dir={run}", "run.resume=auto", "training.max_steps=8")
    assert ("begun with run.compat=0.2" in capsys.readouterr().out) == (name == "compat")
    assert_same_weights(Path(run), release, name)
    assert "legacy" not in Path(run, "job.json").read_text()


@pytest.mark.parametrize("release", RELEASES)
def test_a_loaded_model_sees_transparent_images_as_in_its_training(release: str, tmp_path: Path) -> None:
    project = project_of(release, tmp_path)
    expected = results_of(release, "images")["predictions"]
    scores = hpctrain.load_model(project / "run-images").outputs([project / "shapes" / f for f in expected["file"]])
    probabilities = np.exp(scores[:, 0]) / np.exp(scores).sum(axis=1)
    np.testing.assert_allclose(probabilities, expected["probability_bar"], rtol=1e-6)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("release", RELEASES)
def test_a_sweep_keeps_its_runs_and_trains_a_further_one(release: str, launch: Callable, tmp_path: Path) -> None:
    project = project_of(release, tmp_path)
    before = {path: path.read_bytes() for path in project.glob("sweep/runs/*/summary.json")}
    words = "job.toml", "run.curves=false", "training.max_steps=8", "--ranks=1", "--over=optimizer.lr=0.01,0.02,0.03"
    done = launch("python", "-m", "hpctrain.sweep", *words, "--out=sweep", cwd=project)
    assert done.returncode == 0
    assert len(before) == 2
    assert {path: path.read_bytes() for path in before} == before
    assert_same_weights(project / "sweep/runs/003-lr-0.03", release, "sweep")
    first, further = (RunDir(project / "sweep/runs" / name).job for name in ("001-lr-0.01", "003-lr-0.03"))
    readers = [read_record(job, job.read_text()).settings.get("data.earlier_readers") for job in (first, further)]
    assert readers[0] == readers[1]
    assert (project / "sweep/results.csv").read_text().count(",completed,") == 3
