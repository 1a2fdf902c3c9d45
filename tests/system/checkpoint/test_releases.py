"""Runs and studies of earlier releases continue as those releases continue them, also in another folder.

scripts/make_release_fixtures.py makes tests/releases/ from git history.
"""

from __future__ import annotations

import json
import shutil
import zipfile
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from support.releases import IN_ORDER, RELEASES, archive_of, stored_runs

import hpctrain
from hpctrain.checkpoint.folder import Folder
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.collectives.all_reduce import ALGORITHMS
from hpctrain.collectives.tuning import file as tuning_file

FIRST, SECOND, THIRD = IN_ORDER[:3]
WITH_RANGES_OF_ROWS = IN_ORDER[:8]
WITH_STANDARDISED_TARGETS = IN_ORDER[9:]
BY_ROWS_OF_RANKS = ("compressed", "diloco")  # the weights of these runs depend on which rank gets a row


def run_names(release: str) -> list[str]:
    """Without unpacking, because each process that collects these tests asks."""
    with zipfile.ZipFile(archive_of(release)) as archive:
        folders = {Path(name).parts[1] for name in archive.namelist() if name.startswith("project/run-")}
    return sorted(folder.removeprefix("run-") for folder in folders)


RUNS = [(release, name) for release in sorted(IN_ORDER) for name in run_names(release)]


def copied(release: str, tmp_path: Path) -> Path:
    return Path(shutil.copytree(stored_runs(release) / "project", tmp_path / "moved"))


def assert_same_weights(run: Path, release: str, name: str) -> None:
    checkpoint = Checkpoint(Folder(run / "checkpoints"), "step-00000008")
    expected = load_file(stored_runs(release) / "continued" / f"{name}.safetensors")
    assert sorted(checkpoint.names("model")) == sorted(expected)
    for weight, values in expected.items():
        np.testing.assert_allclose(checkpoint.read(f"model/{weight}"), values, rtol=1e-9, atol=1e-12, err_msg=weight)


def test_all_releases_have_runs() -> None:
    assert {release for release, _ in RUNS} == {archive.parent.name for archive in RELEASES.glob("*/runs.zip")}
    assert {release for release, _ in RUNS} == set(IN_ORDER)


@pytest.mark.quick_cases(18)
@pytest.mark.parametrize(("release", "name"), RUNS)
@pytest.mark.every_case
def test_a_run_continues_as_with_its_release(release: str, name: str, train_all: Callable, tmp_path: Path) -> None:
    """From another working directory, with nothing but its own record, first without a step."""
    run = copied(release, tmp_path) / f"run-{name}"
    ranks = json.loads((run / "job.json").read_text())["run"]["local_ranks"] or 1
    again = [f"run.dir={run}", "run.resume=auto"]
    if name in BY_ROWS_OF_RANKS and release in WITH_RANGES_OF_ROWS:
        again.append("data.partition=range")  # as its note says
    train_all([again, [*again, "training.max_steps=8"]], ranks=ranks)
    assert_same_weights(run, release, name)
    assert json.loads((run / "identity.json").read_text())["id"]


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("release", IN_ORDER[2:])
def test_a_script_continues_as_with_its_release(release: str, launch: Callable, tmp_path: Path) -> None:
    project = copied(release, tmp_path)
    script = "import own_code; own_code.loop(8, 'run.dir=loop')"
    done = launch("python", "-c", script, cwd=project, env={"PYTHONPATH": str(RELEASES)})
    assert "after step 4" in done.stdout
    assert ("hpctrain 0.1.0 wrote the checkpoint" in done.stdout) == (release == THIRD)
    assert_same_weights(project / "loop", release, "loop")


@pytest.mark.parametrize("release", IN_ORDER[9:])
def test_a_script_in_its_second_fold_scores_both_as_with_its_release(
    release: str, launch: Callable, tmp_path: Path
) -> None:
    project = copied(release, tmp_path)
    done = launch("python", "-c", "import own_folds; own_folds.folds()", cwd=project, env={"PYTHONPATH": str(RELEASES)})
    assert "after step 6" in done.stdout
    expected = json.loads((stored_runs(release) / "continued/folds.json").read_text())
    assert json.loads((project / "scores.json").read_text()) == pytest.approx(expected, rel=1e-9)


@pytest.mark.parametrize(("release", "name"), [run for run in RUNS if run[1] in ("table", "netcdf", "parquet")])
def test_a_model_predicts_as_in_its_run(release: str, name: str, tmp_path: Path) -> None:
    """The test loss that the release has recorded follows from today's predictions."""
    import h5py
    import pyarrow.parquet

    from hpctrain.data.order import hold_out

    project = copied(release, tmp_path)
    model = hpctrain.load_model(project / f"run-{name}")
    if name == "table":
        table = np.loadtxt(project / "houses.csv", delimiter=",", skiprows=1)
        samples = dict(zip(("Unnamed: 0", "area", "target", "price"), table.T, strict=True))
        errors = model.predict(samples) - samples["price" if release == FIRST else "target"]
        losses = errors**2
        if release in WITH_STANDARDISED_TARGETS:
            losses /= samples["target"][hold_out(30, 0.2, 0)[0]].var()
    else:
        if name == "parquet":
            samples = pyarrow.parquet.read_table(project / "rows.parquet")
        else:
            with h5py.File(project / "sea.nc") as file:
                depth = file["depth"][:] if release == FIRST else file["depth"][:] * 0.5 + 3
                samples = np.stack([depth, file["time"][:]], axis=1)
                if release not in (FIRST, SECOND):  # later ones honour _Unsigned, and leave out coordinates
                    samples = file["depth"][:].view(np.uint8)[:, None] * 0.5 + 3
        scores = model.outputs(samples)
        losses = np.log(np.exp(scores).sum(axis=1)) - scores[np.arange(30), np.arange(30) % 3]
    recorded = json.loads((project / f"run-{name}" / "summary.json").read_text())["final"]["test_loss"]
    assert losses[hold_out(30, 0.2, 0)[1]].mean() == pytest.approx(recorded, rel=1e-9)


def test_a_model_without_its_preparation_and_data_says_what_it_needs(tmp_path: Path) -> None:
    project = copied(FIRST, tmp_path)
    (project / "houses.csv").unlink()
    with pytest.raises(hpctrain.DataError, match=r"needs the data that it was trained on.*houses\.csv"):
        hpctrain.load_model(project / "run-table")


def test_a_run_of_the_first_release_refuses_another_target(launch: Callable, tmp_path: Path) -> None:
    command = ("python", "-m", "hpctrain.train", "run.dir=run-table", "run.resume=auto", "data.target=target")
    done = launch(*command, cwd=copied(FIRST, tmp_path))
    assert done.returncode == 2
    assert "target was price and is target" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("release", IN_ORDER)
def test_a_study_continues_as_with_its_release(release: str, launch: Callable, tmp_path: Path) -> None:
    """Its folder, Python and mpirun were below /old."""
    study = copied(release, tmp_path) / "study"
    before = (study / "runs/strong-1-ranks-1/summary.json").read_bytes()
    done = launch("python", "-m", "hpctrain.study", "continue", "moved/study", cwd=tmp_path, timeout=180)
    assert done.returncode == 0
    assert (study / "runs/strong-1-ranks-1/summary.json").read_bytes() == before
    assert_same_weights(study / "runs/strong-2-ranks-1", release, "study")
    assert (study / "results.csv").read_text().count(",completed,") == 2
    assert (study / "report.html").exists()


@pytest.mark.parametrize("release", IN_ORDER)
def test_a_tuning_file_is_read_whole(release: str, tmp_path: Path) -> None:
    path = RELEASES / release / "tuning.json"
    tuning_file.write(tmp_path / "again.json", tuning_file.read(path, ALGORITHMS))
    assert json.loads((tmp_path / "again.json").read_text()) == json.loads(path.read_text())
