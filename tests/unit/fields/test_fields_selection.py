"""data.select, data.test_select and data.dimensions give the windows of a copy that xarray has cut or renamed."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
import xarray as xr
from support.fields import GRID, weather
from test_fields_windows import TARGET, in_folder, notes, split, stacked, starts, turned_in_one_file  # noqa: F401

from hpctrain import DataError, InputError


def assert_same(found, expected):
    for windows, other in zip(found, expected, strict=True):
        torch.testing.assert_close(stacked(windows), stacked(other))


SELECTIONS = {
    "days": ({"time": "2001-01-03/2001-01-12"}, {"time": slice(8, 48)}),
    "a month": ({"time": "2001-01"}, {}),
    "an open end": ({"time": "2001-01-02T06/"}, {"time": slice(5, None)}),
    "a stride of times": ({"time": "2001-01-01T06//2"}, {"time": slice(1, None, 2)}),
    "levels": ({"level": [850]}, {"level": [1]}),
    "a region": ({"latitude": "20/60/2", "lon": "40/200"}, {"lat": [1, 3, 5], "lon": slice(1, 6)}),
    "all the way round": ({"lon": "-180/180"}, {}),
    "across the seam": ({"lon": "-80/40"}, {"lon": [7, 8, 0, 1]}),
}


@pytest.mark.parametrize("name", SELECTIONS)
def test_a_selection_is_like_a_copy(name):
    select, positions = SELECTIONS[name]
    data = weather(60)
    for first in (0, 17, 34, 51):
        data.drop_vars("height").isel(time=slice(first, first + 17)).to_netcdf(f"data/{first}.nc")
    data[["height"]].expand_dims(time=[np.datetime64("1979-01-01")]).to_netcdf("data/height.nc")
    data.isel(positions).to_netcdf("copy.nc")
    windows = split(select=select)
    assert_same(windows, split("copy.nc"))

    # Other data keep all their times, whether they are cut already or not.
    later = weather(60, start="2002-01-01")
    later.to_netcdf("whole.nc")
    later.isel(positions if "stride" in name else {**positions, "time": slice(None)}).to_netcdf("cut.nc")
    assert_same([windows[0].like("whole.nc")], [windows[0].like("cut.nc")])
    assert len(windows[0].like("whole.nc")) == (27 if "stride" in name else 57)


def test_a_stride_meets_the_same_points_in_a_turned_file():
    weather().to_netcdf("plain.nc")
    turned_in_one_file(weather())
    select = {"lat": "20/70/2", "lon": "//3"}
    assert_same(split(features=[], select=select), split("plain.nc", features=[], select=select))


def test_a_hole_in_a_selection_is_refused_or_has_no_area():
    weather().isel(lon=slice(6)).to_netcdf("data/a.nc")
    with pytest.raises(InputError, match="across 160 degrees that the grid lacks"):
        split(select={"lon": "160/40"})
    weather().assign_coords(lon=np.arange(9.0)).to_netcdf("fine.nc")
    weights = split("fine.nc", select={"lon": ["0/1", "7/8"]})[0][0]["weights"][0, 0, 0]
    torch.testing.assert_close(weights, weights[:1].expand(4))


def test_only_the_chunks_of_a_selection_are_read():
    weather(60).to_zarr("data/a.zarr", zarr_format=2, encoding={"z": {"chunks": (1, 1, 7, 3)}})
    for chunk in Path("data/a.zarr/z").glob("[0-9]*"):
        time, level, _, columns = map(int, chunk.name.split("."))
        if time < 12 or time % 2 or level == 0 or columns == 2:
            chunk.write_bytes(b"damaged")
    training, _ = split(target="z", select={"time": "2001-01-04//2", "level": 850, "lon": "0/200"})
    assert stacked(training)["states"].shape == (16, 2, 1, 7, 6)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"select": {"level": [500, 700]}}, 'has "700", but data/a.nc has only 500, 850'),
        ({"select": {"lev": 500}}, "data.select.lev names nothing that can be chosen in data, but time, lat"),
        ({"select": {"time": "1990/1995"}}, "leaves no time of .* from 2001-01-01 to 2001-01-08 06:00"),
        ({"select": {"time": "2001-02-30/"}}, '"2001-02-30" is no date'),
        ({"select": {"lat": "north/60"}}, '"north" is no number'),
        ({"select": {"lat": "0/60/0"}}, "a stride is a whole number"),
        ({"select": {"lat": []}}, "is an empty list"),
        ({"test_select": {"time": 2001}}, "holds out all of data"),
        ({"test_select": {"time": 2002}}, "holds out none of data"),
        ({"test_select": {"lat": 10}}, "names nothing that can be chosen"),
        ({"test_path": "data/a.nc"}, "nothing is left to train on"),
    ],
)
def test_what_cannot_be_chosen_is_refused(settings, message):
    weather().to_netcdf("data/a.nc")
    with pytest.raises(InputError, match=message):
        split(**settings)


def test_a_period_in_the_middle_is_held_out():
    data = weather()
    data.to_netcdf("data/a.nc")
    training, validation = split(test_select={"time": "2001-01-03/2001-01-04"})
    assert [time for _, time in starts(training)] == [*range(1, 6), *range(17, 28)]
    assert [time for _, time in starts(validation)] == [*range(9, 14)]
    assert training.scaling.mean["target"][0].item() == pytest.approx(data.t2m.drop_isel(time=range(8, 16)).mean())


def test_whole_simulations_are_chosen_and_held_out():
    members = [weather(8, seed) for seed in range(4)]
    xr.concat(members, pd.Index([2, 4, 6, 8], name="member"), data_vars=TARGET).to_netcdf("data/a.nc")
    training, validation = split(select={"member": "4/8"}, test_select={"member": [6]})
    assert ({*dict(starts(training))}, {*dict(starts(validation))}) == ({0, 2}, {1})
    np.testing.assert_allclose(validation.in_units(validation[0]["future"])[:, 0], members[2].t2m[2:4], rtol=1e-6)


@pytest.mark.parametrize(("seed", "last_start"), [(0, 17), (1, 27)])
def test_times_of_the_test_data_are_not_trained_on_unless_they_are_of_another_simulation(seed, last_start):
    weather().to_netcdf("data/a.nc")
    packing = {"t2m": {"dtype": "int16", "scale_factor": 0.1, "add_offset": 280.0, "_FillValue": -32767}}
    test = weather(seed=seed, start="2001-01-01T03").isel(time=slice(20, None))  # stamped in the middle of each step
    test.to_netcdf("test.nc", encoding=packing)
    training, _ = split(test_path="test.nc")
    assert starts(training)[-1] == (0, last_start)
    assert ("10 times of data, from 2001-01-06 to 2001-01-08 06:00, are also in" in notes(training)) == (seed == 0)


def test_members_share_a_constant_that_is_published_for_one():
    for number in (1, 2):
        weather(8, number)[TARGET].assign_attrs(variant_label=f"r{number}").to_netcdf(f"data/{number}.nc")
    weather()[["height"]].assign_attrs(variant_label="r1").to_netcdf("data/height.nc")
    weather(8)[["sun"]].assign_attrs(variant_label="r1").to_netcdf("data/sun.nc")
    training, _ = split(features=["height"], test_fraction=0)
    torch.testing.assert_close(training[0]["constants"], training[-1]["constants"])
    with pytest.raises(DataError, match='"sun" has no values for variant_label=r2'):
        split(test_fraction=0)


def test_a_mesh_is_refused_but_not_a_section():
    section = weather()[["z"]].isel(lat=xr.DataArray(range(7), dims="n"), lon=xr.DataArray(range(7), dims="n"))
    section.to_netcdf("section.nc")
    section.isel(n=[3, 0, 5, 1, 6, 2, 4]).to_netcdf("mesh.nc")
    assert split("section.nc", "z", [])[0][0]["mask"].shape == (1, 7, 2)
    with pytest.raises(DataError, match='is on a mesh, whose 7 cells "n" only numbers'):
        split("mesh.nc", "z", [])
    assert split("mesh.nc", "z", [], dimensions={"n": "x"})[0][0]["mask"].shape == (1, 7, 2)


def test_numbers_that_are_dates_have_no_gaps():
    days = [int(f"{day:%Y%m%d}") for day in pd.date_range("2020-01-20", periods=30)]
    weather().assign_coords(time=days).to_netcdf("data/a.nc")
    training, _ = split()
    assert (len(training), training.period.in_words()) == (21, "2020-01-20 to 2020-02-12")


@pytest.mark.parametrize("dimensions", [{"step_number": "time"}, ["time", *GRID]])
def test_a_dimension_gets_another_name(dimensions):
    weather().to_netcdf("plain.nc")
    weather().assign_coords(time=range(30)).rename(time="step_number").to_netcdf("data/a.nc")
    with pytest.raises(DataError, match=r"data\.dimensions"):
        split()
    assert_same(split(dimensions=dimensions), split("plain.nc"))


@pytest.mark.parametrize("name", ["a.nc", "a.zarr"])
def test_variables_may_lie_in_groups(name):
    data = weather()
    data.to_netcdf("plain.nc")
    tree = xr.DataTree.from_dict({"/": data[["sun", "height"]], "air": data[["t2m", "z"]], "sea/top": data[["sst"]]})
    tree.to_netcdf("data/a.nc") if name == "a.nc" else tree.to_zarr("data/a.zarr", zarr_format=2)
    assert_same(split(target=["air/t2m", "sea/top/sst", "air/z"]), split("plain.nc"))
    with pytest.raises(DataError, match=r'no variable "t2m".*air/t2m'):
        split(target="t2m", features=[])


def test_hdf5_that_names_only_some_axes_is_refused():
    h5py = pytest.importorskip("h5py")
    with h5py.File("a.h5", "w") as file:
        file["time"], file["a"] = np.arange(30), weather().t2m.values
        file["time"].make_scale("time")
        file["a"].dims[0].attach_scale(file["time"])
    with pytest.raises(DataError, match=r"a\.h5 cannot be read"):
        split("a.h5", "a", [])


def test_plain_hdf5_with_simulations_and_components():
    h5py = pytest.importorskip("h5py")
    random = np.random.default_rng(0)
    density, velocity, wall = (random.normal(size=shape) for shape in [(3, 9, 6, 6), (3, 9, 6, 6, 2), (3, 6, 6)])
    with h5py.File("flow.hdf5", "w") as file:
        for name, values in {"t0/density": density, "t1/velocity": velocity, "t0/wall": wall}.items():
            file.create_dataset(name, data=values).attrs["time_varying"] = values is not wall
        file["dimensions/time"] = 0.5 * np.arange(9)
    names = ["t1/velocity", "t0/density"], ["t0/wall"]
    with pytest.raises(DataError, match=r"has the shape \[3, 9, 6, 6, 2\], and its axes have no names"):
        split("flow.hdf5", *names)
    _, validation = split("flow.hdf5", *names, dimensions=["member", "time", "x", "y"], test_select={"member": 2})
    expected = np.concatenate([np.moveaxis(velocity[2], -1, 1), density[2, :, None]], 1)
    np.testing.assert_allclose(validation.in_units(validation[0]["future"]), expected[2:4], atol=1e-5)
    assert validation.period.series.schema.step.size == 0.5
    assert np.corrcoef(validation[0]["constants"].ravel(), wall[2].ravel())[0, 1] > 0.999
