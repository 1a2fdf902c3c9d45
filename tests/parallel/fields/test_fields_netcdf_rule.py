"""One awkward netCDF file has the values that netCDF4 reads, in jobs and in fields, in `evaluate` and in `predict`."""

import json

import netCDF4
import numpy as np
import pyarrow.parquet as pq
import pytest
import xarray as xr
from support.result_tasks import command

import hpctrain
from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.run.start.load import load_continued
from hpctrain.train.run import run_job, run_of

SHAPE = 24, 4, 4
PACKED = {"scale_factor": np.float32(0.01), "add_offset": np.float32(285)}
# The type, the `fill_value` and the attributes of each variable, and a stored number that is missing.
VARIABLES = {
    "default": ("i2", None, PACKED, -32767),
    "not_filled": ("i2", False, PACKED, -32767),
    "real": ("f4", False, {}, netCDF4.default_fillvals["f4"]),
    "marks": ("i2", -1, {"missing_value": np.int16([-2, -3]), **PACKED}, -3),
    "range": ("i2", -1, {"valid_range": np.int16([0, 200]), **PACKED}, 201),
    "least": ("f4", np.nan, {"valid_min": np.float32(0)}, -5),
    "most": (">f8", None, {"valid_max": 200.0}, 1e3),
    "unsigned": ("i1", -1, {"_Unsigned": "true", "valid_max": np.int8(-6), "scale_factor": 0.5}, -3),
}
NAMES = [*VARIABLES]
LACK = '"default" lacks 1 of 24 chunks, the first at [23, 0, 0]'


def write(path):
    """Each variable misses one point at a time of its own, and the last time of the first was never written."""
    with netCDF4.Dataset(path, "w") as file:
        for name, length in zip(("time", "lat", "lon"), SHAPE, strict=True):
            file.createDimension(name, length)
            file.createVariable(name, "f8", (name,))[:] = np.arange(length)
        file.createVariable("label", "i4", ("time",))[:] = np.arange(24) % 2
        for number, (name, (dtype, fill, attributes, mark)) in enumerate(VARIABLES.items()):
            options = {"fill_value": fill, "chunksizes": (1, 4, 4), "endian": "big" if ">" in dtype else "native"}
            variable = file.createVariable(name, dtype, ("time", "lat", "lon"), compression="zlib", **options)
            variable.setncatts(attributes)
            variable.set_auto_maskandscale(False)
            stored = np.random.default_rng(number).integers(1, 200, SHAPE).astype(dtype)
            stored[2 * number, 1, 2] = mark
            stop = 23 if name == "default" else 24
            variable[:stop] = stored[:stop]
    with netCDF4.Dataset(path) as file:
        return np.stack([file[name][:].astype(np.float64).filled(np.nan) for name in NAMES], 1)


@pytest.fixture
def expected(world, folder):
    """(times, variables, lat, lon)"""
    values = world.ranks.once(lambda: write(folder / "a.nc"))
    assert np.isnan(values).sum() == len(NAMES) + 16
    return values


@pytest.fixture
def run(world, folder, capsys):
    """Train, evaluate or predict with the file. Each names the absent chunk."""

    def run(name, *words):
        if name == "train":
            given = [f"data.path={folder}/a.nc", f"run.dir={folder}/run", "run.curves=false", "run.resume=auto", *words]
            loaded = world.ranks.once(lambda: load_continued(None, given, world.group.size, by_mpi=True))
            run_job(run_of(loaded.job, world), loaded)
        else:
            assert command(world, name, folder / "run", "--data", folder / "a.nc", *words) == 0
        assert LACK in world.ranks.once(lambda: "".join(capsys.readouterr()))

    return run


def test_a_job(run, folder, expected):
    inputs, _ = open_source("hdf5", SourceOptions(str(folder / "a.nc"), features=(*NAMES,))).read(np.arange(24))
    np.testing.assert_allclose(inputs, expected.reshape(24, -1), rtol=1e-6)

    is_complete = ~np.isnan(expected).any(axis=(1, 2, 3))
    job = "model.engine=numpy model.kind=mlp data.source=hdf5 data.missing=drop training.batch_size=4"
    run("train", *job.split(), "training.max_steps=1")
    run("evaluate", "--out", folder / "scores.json")
    assert json.loads((folder / "scores.json").read_text())["samples"] == is_complete.sum()
    run("predict", "--out", folder / "predictions")
    predictions = pq.read_table(folder / "predictions")["prediction"]
    assert predictions.is_valid().to_pylist() == is_complete.tolist()


FIELDS = "task.kind=field_forecast", f"data.target=[{','.join(NAMES)}]", "model.channels=[2]", "training.batch_size=4"


@pytest.mark.slow
def test_fields(run, folder, expected):
    series = hpctrain.FieldWindows.split(folder / "a.nc", NAMES)[0].period.series
    np.testing.assert_allclose(series.read("target", np.arange(24)), expected, rtol=1e-7)

    run("train", *FIELDS, "training.max_steps=1")
    run("evaluate", "--out", folder / "scores.json")
    persistence = json.loads((folder / "scores.json").read_text())["persistence_rmse"]
    squares = np.ma.masked_invalid(np.diff(expected[:23], axis=0) ** 2)
    for channel, name in enumerate(NAMES):
        areas = np.broadcast_to(np.cos(np.deg2rad(np.arange(4)))[:, None], squares[:, channel].shape)
        assert persistence[name] == pytest.approx([np.ma.average(squares[:, channel], weights=areas) ** 0.5], rel=1e-4)
    run("predict", "--out", folder / "forecast.nc")
    forecast = xr.load_dataset(folder / "forecast.nc")[NAMES].to_dataarray().values[:, :, 0].swapaxes(0, 1)
    np.testing.assert_array_equal(np.isnan(forecast), np.isnan(expected[:23]))


@pytest.mark.usefixtures("expected")
def test_an_older_run_of_fields_keeps_its_rule(run, world, folder, monkeypatch):
    monkeypatch.setattr("hpctrain.run.start.load._check_readers", lambda *_: None)
    run("train", *FIELDS, "training.max_steps=1", 'data.earlier_readers=["netcdf"]')

    def forget_the_setting():
        record = json.loads((folder / "run" / "job.json").read_text())
        del record["data"]["earlier_readers"]
        record["format"] = 1
        record["data"]["legacy_reading"] = False
        (folder / "run" / "job.json").write_text(json.dumps(record))

    world.ranks.once(forget_the_setting)
    run("predict", "--out", folder / "forecast.nc")
    forecast = xr.load_dataset(folder / "forecast.nc")
    assert [name for name in NAMES if forecast[name].isnull().any()] == ["real", "marks"]
    run("train", *FIELDS, "training.max_steps=2")  # other values would be refused
