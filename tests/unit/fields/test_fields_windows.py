"""Fields give the same windows however they are stored, and what cannot be a series is refused by its cause."""

from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
import xarray as xr
from support.fields import GRID, weather

from hpctrain import DataError, FieldWindows, SettingsError
from hpctrain.fields import stored_field

TARGET, FEATURES = ["t2m", "sst", "z"], ["sun", "height"]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()


def split(path="data", target=TARGET, features=FEATURES, **settings):
    return FieldWindows.split(path, target, features, **{"history": 2, "leads": 2, **settings})


def stacked(windows):
    return torch.utils.data.default_collate([windows[number] for number in range(len(windows))])


def starts(windows):
    """For each window, its series and its time in steps from the first."""
    axis = windows.period.series.axis
    steps = axis.step.positions(axis.times) - axis.step.positions(axis.times).min()
    return [(int(axis.series[row]), round(steps[row])) for row in windows.start_rows]


def notes(windows):
    return " ".join(windows.period.series.notes)


def test_windows_are_the_standardised_values_of_the_training_period():
    data = weather()
    data.to_netcdf("data/a.nc")
    training, validation = split()
    assert starts(training) == [(0, time) for time in range(1, 22)]
    assert starts(validation) == [(0, time) for time in range(25, 28)]
    assert training.channels == ["t2m", "sst", "z level=500", "z level=850"]

    period = data.isel(time=slice(24)).astype(np.float64)
    standard = (data - period.mean(["time", *GRID], skipna=True))[TARGET] / period[TARGET].std(["time", *GRID])
    values = np.concatenate([standard.t2m.values[:, None], standard.sst.values[:, None], standard.z.values], 1)
    sample = validation[1]
    np.testing.assert_allclose(sample["states"], np.nan_to_num(values[25:27]), atol=1e-5)
    np.testing.assert_allclose(sample["future"], np.nan_to_num(values[27:29]), atol=1e-5)
    np.testing.assert_allclose(validation.in_units(sample["future"])[:, 0], data.t2m[27:29], rtol=1e-6)
    sun = (data.sun[25:28] - period.sun.mean()) / period.sun.std()
    np.testing.assert_allclose(sample["forcings"][:, 0, 3, 4], sun, atol=1e-5)
    areas = np.broadcast_to(np.cos(np.deg2rad(data.lat.values))[:, None], (7, 9))
    np.testing.assert_allclose(sample["weights"], areas / areas.sum() * np.isfinite(values[27:29]), rtol=1e-6)


def by_time(data):
    for name, times in {"b": slice(0, 11), "a": slice(11, 12), "c": slice(12, None)}.items():
        data.isel(time=times).to_netcdf(f"data/{name}.nc")


def by_variable(data):
    for name in ("t2m", "sst", "z", "sun"):
        Path("data", name).mkdir()
        data[[name]].isel(time=slice(17)).to_netcdf(f"data/{name}/1.nc")
        data[[name]].isel(time=slice(17, None)).to_netcdf(f"data/{name}/2.nc")
    data[["height"]].expand_dims(time=data.time[3:4]).to_netcdf("data/invariants.nc")


def one_file_for_each_time(data):
    for number in range(30):
        data.drop_vars("height").isel(time=number).to_netcdf(f"data/{number}.nc")
    data[["height"]].to_netcdf("data/height.nc")


def turned_in_one_file(data):
    data.isel(time=slice(9)).to_netcdf("data/a.nc")
    later = data.isel(time=slice(9, None), lat=slice(None, None, -1), level=[1, 0])
    later = later.assign_coords(lon=later.lon.copy(data=(later.lon + 180) % 360 - 180)).sortby("lon")
    later.rename(lat="latitude").to_netcdf("data/b.nc")


def packed(data):
    encoding = {"t2m": {"dtype": "int16", "scale_factor": 0.001, "add_offset": 280.0, "_FillValue": -32767}}
    data.to_netcdf("data/a.nc", format="NETCDF3_CLASSIC", encoding=encoding | {"sst": {"_FillValue": -999.0}})


def in_calendar(calendar, frequency="6h"):
    times = xr.date_range("0001-02-27", periods=30, freq=frequency, calendar=calendar, use_cftime=True)
    return lambda data: data.assign_coords(time=times).to_netcdf("data/a.nc")


def with_hourly_forcing(data):
    data.drop_vars("sun").to_netcdf("data/a.nc")
    data[["sun"]].resample(time="1h").interpolate().to_netcdf("data/b.nc")


CHUNKS = {"t2m": {"zlib": True, "chunksizes": (30, 3, 4)}, "z": {"zlib": True, "chunksizes": (7, 1, 7, 5)}}


def in_digits_of_days(data):
    digits = pd.date_range("2001-01-29", periods=30, freq="6h").map(lambda t: int(f"{t:%Y%m%d}") + t.hour / 24)
    data.assign_coords(time=("time", digits, {"units": "day as %Y%m%d.%f"})).to_netcdf("data/a.nc")


def as_wrf(data):
    data = data.rename(time="Time", lat="south_north", lon="west_east")
    dates = "Time", np.array([f"{date:%Y-%m-%d_%H:%M:%S}" for date in data.indexes["Time"]], "S19")
    _, lat, lon = xr.broadcast(data.Time, data.south_north, data.west_east)
    data = data.assign(Times=dates).assign_coords(XLAT=lat, XLONG=lon)
    data.drop_vars(["Time", "south_north", "west_east"]).to_netcdf("data/a.nc")


NO_TIMES = 'data/a.nc gives no times for "t2m": its entries are taken for consecutive steps'
LAYOUTS = {
    "WRF": as_wrf,
    "files by time": by_time,
    "files by variable": by_variable,
    "a file for each time": one_file_for_each_time,
    "turned": turned_in_one_file,
    "packed netCDF 3": packed,
    "chunks": lambda data: data.to_netcdf("data/a.nc", encoding=CHUNKS),
    "Zarr 2": lambda data: data.to_zarr("data/a.zarr", zarr_format=2),
    "Zarr 3": lambda data: data.to_zarr("data/a.zarr", zarr_format=3, consolidated=False),
    "other order": lambda data: data.transpose("lon", "time", "lat", "level").to_netcdf("data/a.nc"),
    "times backwards": lambda data: data.isel(time=slice(None, None, -1)).to_netcdf("data/a.nc"),
    "float64": lambda data: data.astype(np.float64).to_netcdf("data/a.nc"),
    "default fill value": lambda data: data.fillna(9.969209968386869e36).to_netcdf("data/a.nc"),
    "one member": lambda data: data.expand_dims(number=[0]).to_netcdf("data/a.nc"),
    "360 days": in_calendar("360_day"),
    "months": in_calendar("noleap", "MS"),
    "years": in_calendar("standard", "YS"),
    "numbers": lambda data: data.assign_coords(time=np.float32(0.1) * np.arange(30, dtype="f")).to_netcdf("data/a.nc"),
    "digits of days": in_digits_of_days,
    "no coordinate": lambda data: data.drop_vars("time").to_netcdf("data/a.nc"),
    "dates beside a counter": lambda data: (
        data.assign_coords(time_centered=data.time).assign_coords(time=np.zeros(30)).to_netcdf("data/a.nc")
    ),
    "steps of a forecast": lambda data: (
        data.rename(time="valid_time").swap_dims(valid_time="step").to_netcdf("data/a.nc")
    ),
    "hourly forcing": with_hourly_forcing,
}


def test_the_output_of_wrf_has_dates_and_places():
    as_wrf(weather())
    period = split()[0].period
    assert period.in_words() == "2001-01-01 to 2001-01-06 18:00"
    assert {"XLAT", "XLONG"} <= period.series.schema.coordinates.keys()


@pytest.mark.parametrize("decoded_copy", ["memory", pytest.param("none", marks=pytest.mark.slow)])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_layout_of_the_files_changes_no_window(layout, decoded_copy):
    weather().to_netcdf("plain.nc")
    LAYOUTS[layout](weather())
    for windows, expected in zip(split(decoded_copy=decoded_copy), split("plain.nc"), strict=True):
        torch.testing.assert_close(
            stacked(windows), stacked(expected), atol=2e-4 if "packed" in layout else 1e-5, rtol=0
        )
        of_layout = windows.period.series.notes
        if not find_spec("h5py"):
            of_layout = [note for note in of_layout if not note.endswith("install h5py")]
        assert of_layout == ([NO_TIMES] if layout == "no coordinate" else [])


def test_a_coordinate_in_float64_does_not_widen_the_states():
    weather().to_netcdf("data/a.nc")
    dtypes = split(features=["lat"])[0].period.series.dtypes
    assert (dtypes["target"], dtypes["constant"]) == (np.float32, np.float64)


def test_without_a_copy_the_cache_stays_small(monkeypatch):
    monkeypatch.setattr(stored_field, "_CACHE_BYTES", 5 * 4 * 7 * 9 * 4)  # four times of each variable without levels
    by_time(weather())
    (training, _), (expected, _) = split(decoded_copy="none"), split()
    torch.testing.assert_close(stacked(training), stacked(expected), atol=0, rtol=0)
    assert sum(map(len, training.period.series._fields["t2m"]._blocks.values())) == 4


def test_no_window_crosses_a_gap_or_a_time_without_values():
    data = weather(40)
    data["sst"][20] = np.nan
    data.drop_isel(time=[8, 9]).to_netcdf("data/a.nc")
    training, _ = split(test_fraction=0)
    assert [time for _, time in starts(training)] == [*range(1, 6), *range(11, 18), *range(22, 38)]
    assert "1 gap in time, the first after 2001-01-02 18:00" in notes(training)
    assert '"sst" has no values at 1 time, first at 2001-01-06' in notes(training)


def members_in_a_dimension(members):
    ensemble = xr.concat([member[TARGET] for member in members], pd.Index([3, 7], name="member"))
    ensemble.assign(members[0][FEATURES]).transpose("time", ..., "member").to_netcdf("data/a.nc")


def members_in_files(members):
    for number, member in enumerate(members):
        member[TARGET].to_netcdf(f"data/run{number}.nc")
    members[0][FEATURES].to_netcdf("data/forcing.nc")


def members_in_folders(members):
    for number, member in enumerate(members):
        Path(f"data/run{number}").mkdir()
        member.isel(time=slice(7)).to_netcdf(f"data/run{number}/a.nc")
        member.isel(time=slice(7, None)).to_netcdf(f"data/run{number}/b.nc")


def members_by_attribute(members):
    for number, member in enumerate(members):
        member.assign_attrs(variant_label=f"r{number}").isel(time=slice(7)).to_netcdf(f"data/a{number}.nc")
        member.assign_attrs(variant_label=f"r{number}").isel(time=slice(7, None)).to_netcdf(f"data/b{number}.nc")


@pytest.mark.parametrize("write", [members_in_a_dimension, members_in_files, members_in_folders, members_by_attribute])
def test_members_are_separate_series(write):
    members = [weather(20, seed) for seed in (0, 1)]
    write(members)
    training, validation = split()
    assert starts(training) == [(member, time) for member in (0, 1) for time in range(1, 14)]
    assert starts(validation) == [(0, 17), (1, 17)]
    for member, sample in zip(members, validation, strict=True):
        np.testing.assert_allclose(validation.in_units(sample["future"])[:, 0], member.t2m[18:], rtol=1e-6)


@pytest.mark.parametrize(
    ("marks", "series"), [({"simulation": 1}, "auto"), ({"reynolds": 1}, "reynolds"), ({}, "file")]
)
def test_a_simulation_that_follows_another_in_time_is_separate(marks, series):
    weather(8).assign_coords(dict.fromkeys(marks, 0)).to_netcdf("data/a.nc")
    weather(8, 1, "2001-01-03").assign_coords(marks).to_netcdf("data/b.nc")
    training, _ = split(test_fraction=0, series=series)
    assert starts(training) == [(0, time) for time in range(1, 6)] + [(1, time) for time in range(9, 14)]


def curvilinear(data, shift=0.0):
    lat, lon = xr.broadcast(data.lat, data.lon)
    coordinates = {"nav_lat": (("y", "x"), lat.values + lon.values / 36 + shift), "nav_lon": (("y", "x"), lon.values)}
    return data.drop_vars(GRID).rename(lat="y", lon="x").assign_coords(coordinates)


def test_a_curvilinear_grid_gives_the_areas_and_is_compared():
    data = curvilinear(weather())
    data.to_netcdf("data/a.nc")
    training, _ = split()
    areas = np.cos(np.deg2rad(data.nav_lat))
    np.testing.assert_allclose(training[0]["weights"][0, 0], areas / areas.sum(), rtol=1e-6)
    data.transpose("x", ...).to_netcdf("turned.nc")
    torch.testing.assert_close(training.like("turned.nc")[0], training[0])
    curvilinear(weather(), 1.0).to_netcdf("other.nc")
    with pytest.raises(DataError, match="other latitudes than in training"):
        training.like("other.nc")


def two_files(first, second):
    def write(data):
        first(data).to_netcdf("data/a.nc")
        second(data).to_netcdf("data/b.nc")

    return write


def one_file(change):
    return lambda data: change(data).to_netcdf("data/a.nc")


def early(data):
    return data.isel(time=slice(15))


def late(data):
    return data.isel(time=slice(15, None))


def cut_off(data):
    data.to_netcdf("whole.nc", format="NETCDF3_CLASSIC", unlimited_dims=["time"])
    Path("data/a.nc").write_bytes(Path("whole.nc").read_bytes()[:-9000])


def shifted(data, row):
    return data.assign_coords(time=data.time + np.timedelta64(2, "h") * (np.arange(30) == row))


FAULTS = {
    'has no variable "sst"; the nearest is "SSTs"|has no variable "sst"': one_file(
        lambda data: data.rename(sst="SSTs")
    ),
    "uneven. 2001-01-02 is followed by 2001-01-02 08:00, but most are 6 h": one_file(lambda data: shifted(data, 5)),
    'a.nc has "t2m" twice for the time 2001-01-02': one_file(lambda data: data.isel(time=[*range(30), 4])),
    'b.nc both have "t2m" for the time 2001-01-04 12:00': two_files(
        early, lambda data: data.isel(time=slice(14, None))
    ),
    'b.nc both have "t2m" for the time 2001-01-01': two_files(early, early),
    "b.nc has another grid or other units.*lat": two_files(early, lambda data: late(data).isel(lat=slice(5))),
    "b.nc has another grid or other units.*lon": two_files(
        early, lambda data: late(data).assign_coords(lon=data.lon + 20)
    ),
    '"t2m" is in degC, but in data/a.nc in K': two_files(
        early, lambda data: late(data).assign(t2m=late(data).t2m.assign_attrs(units="degC"))
    ),
    "has the calendar noleap, but": two_files(early, lambda data: late(data).convert_calendar("noleap")),
    'forcing "sun" ends at 2001-01-04 12:00, but the targets go on until 2001-01-08 06:00': two_files(
        lambda data: data.drop_vars("sun"), lambda data: early(data[["sun"]])
    ),
    '"sst" ends at 2001-01-04 12:00, but data/b.nc has "t2m" until 2001-01-08 06:00': two_files(
        early, lambda data: late(data).drop_vars("sst")
    ),
    'forcing "sun" ends at 2001-01-04 12:00, but': one_file(lambda data: data.assign(sun=early(data.sun))),
    '"sst" has the dimensions .time, lat, lon_u.': one_file(lambda data: data.assign(sst=data.sst.rename(lon="lon_u"))),
    '"sst" has no time': one_file(lambda data: data.assign(sst=data.sst.isel(time=0, drop=True))),
    "needs a time, and a grid with two dimensions": one_file(lambda data: data.isel(lat=0)),
    "validation period of data has at most 3 times in a row": one_file(early),
    'no value of "sst"': one_file(lambda data: data.assign(sst=data.sst * np.nan)),
    "a.nc is incomplete": cut_off,
    "a.nc cannot be read": lambda data: Path("data/a.nc").write_text("<html>"),
    "has no Zarr store, and no file that ends with .nc": lambda data: None,
}


@pytest.mark.parametrize("message", FAULTS)
def test_bad_data_are_refused(message):
    FAULTS[message](weather())
    with pytest.raises(DataError, match=message):
        split()


def test_a_file_for_each_level_is_not_taken_for_simulations():
    for level in (500, 850):
        weather()[["z"]].sel(level=level).to_netcdf(f"data/{level}.nc")
    with pytest.raises(DataError, match=r'850\.nc has "z" at level=850, but in data/500\.nc it is at 500'):
        split(target="z", features=[])


def test_a_level_that_begins_after_the_training_period_is_refused():
    data = weather()
    data["z"][:26, 1] = np.nan
    data.to_netcdf("data/a.nc")
    with pytest.raises(DataError, match='"z level=850" only after the training period'):
        split()


def test_new_data_must_have_the_step_of_training():
    weather().to_netcdf("data/a.nc")
    weather().isel(time=slice(None, None, 2)).to_netcdf("coarse.nc")
    with pytest.raises(DataError, match="are 12 h apart, but the model makes steps of 6 h"):
        split()[0].like("coarse.nc")


@pytest.mark.parametrize("settings", [{"history": 0}, {"leads": 0}, {"shuffle": False}, {"test_fraction": 1.0}])
def test_bad_arguments_are_refused(settings):
    with pytest.raises(SettingsError, match=next(iter(settings))):
        split(**settings)


def test_each_value_is_read_once_and_few_files_are_open(monkeypatch):
    one_file_for_each_time(weather())
    read, values = stored_field.StoredField._read, []
    monkeypatch.setattr(stored_field.StoredField, "_read", lambda *given: values.append(read(*given)) or values[-1])
    training, validation = split()
    stacked(training), stacked(validation)
    assert sum(part.size for part in values) == sum(variable.size for variable in weather().values())
    open_files = [link for link in Path("/proc/self/fd").iterdir() if link.resolve().parent == Path("data").resolve()]
    assert len(open_files) <= len(TARGET + FEATURES) + 1
