"""Every job file in the repository is one that hpctrain accepts."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpctrain.job.load import load_job

ROOT = Path(__file__).parents[2]
JOBS = sorted((ROOT / "jobs").glob("**/*.toml"))


def test_there_are_jobs() -> None:
    assert JOBS


@pytest.mark.parametrize("path", JOBS, ids=lambda path: path.name)
def test_the_job_is_valid(path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("fields.nc").touch()  # the user's own file, of field_forecast.toml
    assert load_job(path).run.name == path.stem
