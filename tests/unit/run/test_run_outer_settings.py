from __future__ import annotations

from pathlib import Path

import pytest
from hpctrain.run.outer_settings import outer_settings

from hpctrain.job.run_settings import script_settings


def test_each_run_of_a_script_has_its_own_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HPCTRAIN_SETTINGS", f"'run.dir={tmp_path}/a b' run.log_every=3")
    runs = (["run.dir=first"], ["run.dir=second"], [], ['run.dir="first"'], [])
    found = [script_settings([*own, *outer_settings(own)]).run for own in runs]
    assert [run.dir.removeprefix(f"{tmp_path}/a b") for run in found] == ["", "/run-2", "/run-3", "", "/run-4"]
    assert {run.log_every for run in found} == {3}


def test_without_a_given_directory_runs_keep_theirs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HPCTRAIN_SETTINGS", "run.log_every=3")
    assert outer_settings(["run.dir=first"]) == outer_settings(["run.dir=second"]) == ["run.log_every=3"]
