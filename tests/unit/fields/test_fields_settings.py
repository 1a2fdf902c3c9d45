"""The settings of task.kind="field_forecast"."""

import pytest

from hpctrain import SettingsError, load_job
from hpctrain.job.record import JobRecord
from hpctrain.run_dir.moved_paths import with_present_paths

OCEAN = "task.kind=field_forecast", "data.source=ocean"


@pytest.mark.parametrize("given", ["[a,b]", '["a", "b"]', "a,b", "[a,b,a]"])
def test_a_command_line_gives_the_targets(given):
    assert load_job(None, [*OCEAN, f"data.target={given}"]).data.targets == ["a", "b"]


def test_a_column_in_brackets_stays_one_name(tmp_path):
    assert load_job(None, ["data.source=csv", f"data.path={tmp_path}", "data.target=[Na+]"]).data.target == "[Na+]"


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["data.source=fields"], "data.path is not set"),
        (["data.source=fields", "data.path=none/*.nc"], "no file or folder matches that"),
        (["data.source=fields", "data.path=s3://bucket/a.zarr"], "is a URL"),
        (["data.source=hdf5"], "recognises netCDF and Zarr: omit it"),
        (["data.split=random"], "the latest times are held out"),
        (["data.missing=drop"], "data.missing has no effect"),
        (["data.order=chunks", "data.workers=2"], "would read and keep the same chunks"),
        (["data.target=sst", "data.bounds={rain=[0,1]}"], "only targets are forecast"),
        (["data.target=sst", "data.bounds={sst=[1,0]}"], "a table of finite limits"),
        (["data.test_path=.", "data.test_select={time=2021}"], "both name the validation data"),
        (["model.kind=mlp"], 'needs model.kind "unet"'),
        (["parallel.pipeline=2"], "divided by rows"),
        (["training.metrics=[mae]"], "is not for fields"),
        (["privacy.noise=1"], "cannot be combined with privacy"),
        (["task.kind=", "data.source=fields"], 'set task.kind to "field_forecast"'),
        (["task.kind=", "data.source=digits", "training.rollout=2"], "only works with task.kind=field_forecast"),
    ],
)
def test_what_cannot_be_honoured_is_refused(settings, message):
    with pytest.raises(SettingsError, match=message):
        load_job(None, [*OCEAN, *settings])


def test_a_pattern_is_found_after_a_move(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "a.nc").touch()
    record = JobRecord(tmp_path / "run" / "job.json", {"data.path": "/elsewhere/data/*.nc"})
    assert with_present_paths(record).settings["data.path"] == f"{tmp_path}/data/*.nc"
    (tmp_path / "data" / "a.nc").rename(tmp_path / "other.nc")
    assert with_present_paths(record).settings["data.path"] == "/elsewhere/data/*.nc"
