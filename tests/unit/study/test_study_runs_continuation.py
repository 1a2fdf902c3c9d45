"""A study that has runs continues with their settings, wherever it is now."""

from __future__ import annotations

import json
import shutil
import sys
from contextlib import chdir
from pathlib import Path

import pytest
from support.releases import stored_runs

from hpctrain.errors import SettingsError
from hpctrain.job.settings import Job
from hpctrain.study.runs.continuation import as_it_is_here, continued
from hpctrain.study.runs.study_plan import read_plan


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    stored = stored_runs("3835b1a") / "project"
    return Path(shutil.copytree(stored, tmp_path / "moved", ignore=shutil.ignore_patterns("run-*")))


def missing_job(out: Path) -> Job:
    plan = as_it_is_here(read_plan(out), out)
    assert plan.python == sys.executable
    with chdir(plan.folder):
        plan = continued(plan, out, plan)
        job = plan.load_job(plan.runs[-1])
        assert Path(job.data.path).resolve() == out.parent / "houses.csv"
        return job


def assert_is_as_recorded(job: Job) -> None:
    found = job.optimizer.name, job.optimizer.lr, job.optimizer.weight_decay, job.data.target, job.model.hidden
    assert found == ("adamw", 0.05, 0.0, "price", [3])


def test_missing_runs_get_the_recorded_settings(project: Path) -> None:
    assert_is_as_recorded(missing_job(project / "study"))


def test_the_job_file_may_be_lost(project: Path) -> None:
    (project / "job.toml").unlink()
    assert_is_as_recorded(missing_job(project / "study"))


def test_absolute_paths_follow_the_study(project: Path) -> None:
    for path in (project / "job.toml", *project.rglob("job.json"), project / "study/study.json"):
        text = path.read_text().replace('"houses.csv"', '"/old/project/houses.csv"')
        path.write_text(text.replace('"job.toml"', '"/old/project/job.toml"'))
    assert_is_as_recorded(missing_job(project / "study"))


def test_a_changed_job_file_is_refused(project: Path) -> None:
    (project / "job.toml").write_text((project / "job.toml").read_text() + "weight_decay = 0.1\n")
    with pytest.raises(SettingsError, match=r"optimizer\.weight_decay is 0\.1, and was 0\.0"):
        missing_job(project / "study")


def test_a_run_of_a_newer_version_is_not_started_again(project: Path) -> None:
    (project / "study/runs/strong-1-ranks-1/job.json").write_text(json.dumps({"format": 3}))
    with pytest.raises(SettingsError, match="has format 3"):
        missing_job(project / "study")
