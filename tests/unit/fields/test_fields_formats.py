"""What each format has stored keeps its meaning. format-N.npz has the state of a task, its weights, and a forecast."""

import json
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
import torch
import xarray as xr
from support.fields import RECOMMENDED, weather

from hpctrain import CheckpointError, FieldWindows, InputError, load_job
from hpctrain.fields.forecast_layout import ForecastLayout
from hpctrain.fields.forecast_store import ForecastStore
from hpctrain.run.saving.state_tree import decode
from hpctrain.security.access import Access
from hpctrain.train.tasks.find_task import create_task

JOB = "task.kind=field_forecast data.target=[t2m,sst,z] data.features=[sun,height] data.history=2 training.rollout=2"
OF_FORMAT_1 = ["data.bounds=none", "model.wrap=false"]  # as the record of such a run has them
PROGRESS = (
    '{"format": 1, "run": "runs/a", "checkpoint": null, "step": 3, "weights": "0123456789abcdef", "data": "new.nc", '
    '"content": 12345678, "starts": 14, "leads": 2, "options": "", "done": 5}'
)


@pytest.mark.parametrize(("version", "settings"), [(1, OF_FORMAT_1), (2, [*RECOMMENDED, "data.bounds={sst=[14,16]}"])])
def test_a_stored_model_gives_its_stored_forecast(tmp_path, version, settings):
    weather(6, seed=3).to_netcdf(tmp_path / "a.nc")
    with np.load(Path(__file__).with_name(f"format-{version}.npz")) as arrays:
        stored = decode(arrays.__getitem__)
    job = load_job(None, [*JOB.split(), "model.channels=[2,2]", f"data.path={tmp_path}", *settings])
    task = create_task(job, saved=stored["task"], is_resumed=True)
    model = task.model()
    model.load_state_dict(stored["model"])
    with torch.no_grad():
        forecast = task.prediction_step(model, task.collate([task.read_data(str(tmp_path))[1]]))
    torch.testing.assert_close(forecast, stored["forecast"], equal_nan=True)
    with pytest.raises(CheckpointError, match="has the format 3"):
        create_task(job, saved={**stored["task"], "format": 3}, is_resumed=True)


def test_a_run_of_format_1_keeps_its_data_and_gets_a_climatology(tmp_path):
    weather().to_netcdf(tmp_path / "a.nc")
    weather().isel(time=slice(20, None)).to_netcdf(tmp_path / "test.nc4")
    with np.load(Path(__file__).with_name("format-1.npz")) as arrays:
        stored = decode(arrays.__getitem__)
    job = load_job(
        None, [*JOB.split(), *OF_FORMAT_1, f"data.path={tmp_path}/a.nc", f"data.test_path={tmp_path}/test.nc4"]
    )
    task = create_task(job, saved=stored["task"], is_resumed=True)
    training, _ = task.datasets()
    task.load_state_dict(stored["task"])
    assert len(training) == 28
    assert task.name_sample(training, 3).startswith(f"the forecast from {str(weather().time.values[4])[:10]}")
    assert "this run has trained on them" in " ".join(task.report)
    again = create_task(job, saved=task.state_dict(), is_resumed=True)
    assert again.trained.climatology.cycles.in_words() == "time of day"
    assert len(again.datasets()[0]) == 28


def test_xarray_opens_the_forecasts_for_months_since_a_date(tmp_path):
    months = "time", np.arange(30) + 0.5, {"units": "months since 1960-01-01"}
    weather().assign_coords(time=months).to_netcdf(tmp_path / "a.nc")
    windows, _ = FieldWindows.split(tmp_path, "sst")
    series = windows.period.series
    layout = ForecastLayout(series.schema, series.axis, windows.start_rows, 1, np.float32)
    times = xr.decode_cf(layout.coordinates({})).time
    assert (times.values[0], times.attrs["comment"]) == (0.5, "months since 1960-01-01")


def test_unfinished_forecasts_go_on(tmp_path):
    store, origin = ForecastStore(tmp_path / "f.zarr"), json.loads(PROGRESS)
    (store.folder / "forecast.zarr").mkdir(parents=True)
    (store.folder / "progress.json").write_text(PROGRESS)
    assert store.begun_step(None) == 3
    with ExitStack() as stack:
        assert store.open(origin, None, Access(), stack) == 5
    (store.folder / "progress.json").write_text(PROGRESS.replace('"format": 1', '"format": 2'))
    with ExitStack() as stack, pytest.raises(InputError, match="in format 2, but this version writes 1"):
        store.open(origin, None, Access(), stack)
