"""The migrations of the files that hold settings: job.json, sweep.json and study.json."""

import json
import zipfile
from copy import deepcopy
from pathlib import Path

import pytest
from support.releases import RELEASES

from hpctrain.job.load import job_of
from hpctrain.job.record import read_record
from hpctrain.job.source import JobSource
from hpctrain.migrations import job, study, sweep
from hpctrain.migrations.survey import stored_conditions
from hpctrain.sweep.record import SweepRecord
from hpctrain.sweep.values import flatten

FORMAT_2 = Path(__file__).parent / "format_2"


def stored_records(archive):
    """Each job.json, and each copy of one in a checkpoint."""
    with zipfile.ZipFile(archive) as files:
        for name in files.namelist():
            if name.endswith("/job.json"):
                yield json.loads(files.read(name))
            elif name.endswith("/state.json") and (record := json.loads(files.read(name)).get("run", {}).get("record")):
                yield record


@pytest.mark.parametrize(
    "archive", sorted(RELEASES.glob("*/*.zip")), ids=lambda path: f"{path.parent.name}-{path.stem}"
)
def test_every_stored_record_becomes_one_of_today_and_stays_unchanged(archive):
    records = [*stored_records(archive)]
    assert records
    for stored in records:
        before = deepcopy(stored)
        content = job.migrated(stored)
        assert stored == before
        assert job.migrated(content) == content
        record = read_record(Path("job.json"), json.dumps(stored))
        assert not any(map(job.is_removed, record.settings))
        assert record.script or record.job().run.name == stored["run"]["name"]


@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        ({"data": {"source": "csv", "path": "a.csv"}}, {"data.normalize_targets": "none"}),
        ({"task": {"kind": "field_forecast"}}, {"data.bounds": "none", "model.wrap": False}),
        ({"task": {"kind": "image_classification"}, "data": {"augment": "crop_flip"}}, {"data.augment": "crop_flip"}),
        (
            {"task": {"factory": "a:B"}, "data": {"augment": "crop_flip", "normalize_targets": "none"}},
            {"data.augment": None, "data.normalize_targets": None},
        ),
    ],
)
def test_a_stored_run_keeps_the_defaults_that_had_an_effect_and_gets_no_new_refusals(tables, expected):
    settings = read_record(Path("job.json"), json.dumps({"format": 1, **tables})).settings
    assert {name: settings.get(name) for name in expected} == expected
    assert "unchecked" in settings["data.earlier_readers"]


@pytest.mark.parametrize(
    ("swept", "stored", "given"),
    [
        ({}, {"task.kind": "field_forecast"}, []),
        ({"data.augment": "crop_flip"}, {"task.kind": "image_classification"}, ["data.augment=crop_flip"]),
        ({"data.augment": "none"}, {"task.kind": "image_classification", "data.augment": "none"}, []),
        ({"data.normalize_targets": "none"}, {"task.kind": ""}, ["data.normalize_targets=none"]),
    ],
)
def test_the_runs_of_a_sweep_are_recognised_although_defaults_have_changed(swept, stored, given):
    (run,) = sweep.migrated({"format": 1, "runs": [{"swept": swept, "settings": stored}]})["runs"]
    source = JobSource(None, [f'task.kind="{stored["task.kind"]}"', *given], is_empty=True)
    today = flatten(job_of(source, is_complete=False).model_dump(exclude_defaults=True))
    for name in ("data.augment", "data.normalize_targets", "data.bounds", "model.wrap"):
        assert run["settings"].get(name) == today.get(name)


def test_format_2_is_read_without_the_behaviour_of_older_runs():
    record = read_record(FORMAT_2 / "job.json")
    data = record.job().data
    assert (data.legacy_files, data.legacy_reading, data.legacy_netcdf, data.order) == ("listing", True, False, "auto")
    folder = SweepRecord(FORMAT_2)
    assert ([run.name for run in folder.runs], folder.differences, record.differences) == (["001-lr-0.01"], [], {})


@pytest.mark.parametrize(
    ("keys", "settings", "has_note"),
    [
        ({}, {}, True),
        ({}, {"--ranks-per-run": 1}, False),
        ({}, {"data.partition": "range"}, False),
        ({"defaults": "0.7"}, {}, False),
        ({"defaults": "0.7"}, {"data.legacy_partition": "true"}, True),
    ],
)
def test_a_sweep_says_if_its_further_runs_get_other_rows(keys, settings, has_note):
    stored = {**json.loads((FORMAT_2 / "sweep.json").read_text()), "format": 1, **keys}
    stored["runs"][0]["settings"] |= settings
    content = sweep.migrated(stored)
    assert content["differences"] == ([sweep.MIXED_ROWS] if has_note else [])
    assert "data.legacy_partition" not in content["runs"][0]["settings"]


def test_a_sweep_keeps_a_removed_setting_by_which_its_runs_differ():
    runs = [{"swept": values, "settings": values} for values in ({"data.legacy_files": "true"}, {})]
    assert sweep.migrated({"format": 1, "runs": runs})["runs"] == runs


def test_a_study_loses_only_the_removed_settings():
    settings = ["run.compat=0.4", "data.legacy_files=true", "run.seed=1"]
    assert study.migrated({"format": 1, "runs": [{"settings": settings}]})["runs"] == [{"settings": ["run.seed=1"]}]


@pytest.mark.parametrize(
    ("readers", "source", "expected"),
    [
        ([], "csv", {"legacy_files": False, "legacy_reading": False}),
        (["reading"], "images", {"legacy_files": False}),
        (["files", "reading"], "csv", {}),
        (["netcdf"], "hdf5", {"legacy_netcdf": True}),
    ],
)
def test_a_stored_survey_is_found_under_the_conditions_of_its_release(readers, source, expected):
    assert stored_conditions({"earlier_readers": readers}, source) == expected
