"""Arrays are read by the axes, coordinates and units that a run has recorded, or are refused with the difference."""

import json
import tempfile
from pathlib import Path

import h5py
import numpy as np
import pytest

from hpctrain.data.grid import Axis, SampleGrid, align
from hpctrain.data.grid_record import GridRecord
from hpctrain.data.new_data import open_new
from hpctrain.data.open import open_data
from hpctrain.data.preparation_file import from_state, to_state
from hpctrain.data.saved_preparation import SavedPreparation
from hpctrain.data.units import same_units
from hpctrain.errors import DataError
from hpctrain.job.settings import Data
from hpctrain.layout.rank_group import ALONE

AXES = {"time": np.arange(20.0), "level": [850, 500, 250], "lat": [52.1, 51.1, 50.1, 49.1], "lon": [0.0, 90, 180, 270]}
FIELDS = dict(zip("uvy", np.random.default_rng(0).normal(size=(3, 20, 3, 4, 4)), strict=True))
ROWS = np.array([19, 0, 7])
ALL = slice(None)


def write(path, order=AXES, take=None, units="K", names=None, **coordinates):
    """The same fields with another order of the axes, or along them, or with other names or coordinates."""
    take, names = take or {}, names or {}
    with h5py.File(path, "w") as file:
        for axis, values in AXES.items():
            name = names.get(axis, axis)
            file[name] = coordinates.get(axis, np.array(values)[take.get(axis, ALL)])
            file[name].make_scale(name)
        for variable, values in FIELDS.items():
            for number, axis in enumerate(AXES):
                values = values[(*[ALL] * number, take.get(axis, ALL))]
            file[variable] = values.transpose([[*AXES].index(axis) for axis in order])
            file[variable].attrs["units"] = units
            for dimension, axis in zip(file[variable].dims, order, strict=True):
                dimension.attach_scale(file[names.get(axis, axis)])
    return str(path)


def settings_of(path, **settings):
    return Data(source="npy" if path.endswith(".npz") else "hdf5", path=path, test_fraction=0, **settings)


def train(path, before=None, is_resumed=True, **settings):
    saved = before and SavedPreparation(from_state(to_state(before), ""), {}, is_resumed)
    data = settings_of(path, normalize="none", **settings)
    return open_data(data, dtype="float64", rank=0, size=1, gather=lambda value: [value], saved=saved)


def new(path, trained, has_targets=True, **settings):
    return open_new(settings_of(path, **settings), trained.preparation, ALONE, has_targets=has_targets).source


@pytest.fixture
def trained(tmp_path):
    return train(write(tmp_path / "train.nc"))


def assert_same_samples(read, trained, rows=ROWS):
    for values, expected in zip(read(rows), trained.train.read(rows), strict=True):
        np.testing.assert_array_equal(values.reshape(expected.shape), expected)


@pytest.mark.parametrize(
    ("layout", "note"),
    [
        ({"take": {"lat": [3, 2, 1, 0]}}, '"lat" is reversed'),
        ({"take": {"level": [1, 2, 0]}}, '"level" is reordered'),
        ({"take": {"lon": [2, 3, 0, 1]}, "lon": [-180.0, -90, -1e-9, 90]}, '"lon" is reordered'),
        ({"order": ["time", "level", "lon", "lat"]}, "(level, lon, lat) are read as (level, lat, lon)"),
        ({"order": ["lon", "lat", "time", "level"], "take": {"lat": [3, 2, 1, 0]}}, 'along the axis "time"'),
        ({"order": ["lat", "lon", "level", "time"], "names": {"time": "t", "lat": "Latitude"}}, 'along the axis "t"'),
        ({"order": ["time", "level", "lon", "lat"], "names": {"lon": "i", "lat": "j"}}, "read as (level, j, i)"),
        ({"lat": np.float32(AXES["lat"]), "time": np.arange(20) + 99, "units": "kelvin"}, ""),
    ],
)
def test_what_can_be_aligned_is_aligned(trained, tmp_path, layout, note):
    path = write(tmp_path / "new.nc", **layout)
    source = new(path, trained)
    assert_same_samples(source.read, trained)
    assert note in " ".join(source.notes)
    assert ("as in training" in " ".join(source.notes)) == bool(note)
    np.testing.assert_array_equal(new(path, trained, False).read(ROWS)[0], trained.train.read(ROWS)[0])
    assert_same_samples(train(str(tmp_path / "train.nc"), test_path=path).test.read, trained)
    for is_resumed in (True, False):
        continued = train(path, trained.preparation, is_resumed)
        assert_same_samples(continued.train.read, trained)
        assert continued.fingerprint == trained.fingerprint
        assert_same_samples(new(str(tmp_path / "train.nc"), continued).read, trained)


@pytest.mark.parametrize(
    ("layout", "difference"),
    [
        ({"lat": [12, 11, 10, 9]}, r'"lat" has \[12, 11, 10, 9\], but in training \[52.1, 51.1, 50.1, 49.1\]'),
        ({"lat": [9, 10, 11, 12], "take": {"lat": [3, 2, 1, 0]}}, '"lat" has'),
        ({"lon": [1.0, 91, 181, 271]}, '"lon" has'),
        ({"units": "degC"}, '"u" is in degC, but in training in K'),
    ],
)
def test_other_grids_need_consent(trained, tmp_path, layout, difference):
    path, original = write(tmp_path / "new.nc", **layout), str(tmp_path / "train.nc")
    for read in (
        lambda **settings: new(path, trained, **settings).read,
        lambda **settings: train(path, trained.preparation, **settings).train.read,
        lambda **settings: train(original, trained.preparation, test_path=path, **settings).test.read,
    ):
        with pytest.raises(DataError, match=f"{difference}.*data.changed=accept"):
            read()
        assert_same_samples(read(changed="accept"), trained)
        if "units" in layout:
            with pytest.raises(DataError, match=r"as they are$"):
                read(other_regions="accept")
        else:
            with pytest.raises(DataError, match=r"data\.other_regions=accept"):
                read()
            assert_same_samples(read(other_regions="accept"), trained)
    assert "but in training" in " ".join(train(path, trained.preparation, is_resumed=False).report)
    accepted = train(original, test_path=path, changed="accept")
    assert_same_samples(train(original, accepted.preparation, test_path=path).test.read, trained)


@pytest.mark.parametrize("from_weights", [False, True])
def test_a_run_may_begin_with_validation_on_another_region(trained, tmp_path, from_weights):
    original, before = str(tmp_path / "train.nc"), trained.preparation if from_weights else None
    path = write(tmp_path / "south.nc", lat=[12, 11, 10, 9])
    data = train(original, before, is_resumed=False, test_path=path)
    assert '"lat" has [12, 11, 10, 9], but in training' in " ".join(data.report)
    assert_same_samples(train(original, data.preparation, test_path=path).test.read, trained)
    with pytest.raises(DataError, match=r"is in degC.*data.changed=accept"):
        train(original, before, is_resumed=False, test_path=write(tmp_path / "celsius.nc", units="degC"))


def test_each_array_keeps_its_shape_and_its_place(tmp_path):
    u, v, y = FIELDS["u"][:, :, 0], FIELDS["v"][:, :, 0], np.arange(20.0) / 3
    np.savez(tmp_path / "a.npz", u=u, v=v, y=y)
    np.savez(tmp_path / "b.npz", u=u, v=v.swapaxes(1, 2), y=y)
    trained = train(str(tmp_path / "a.npz"))
    with pytest.raises(DataError, match=r'"v" has the shape \[4, 3\], but in training \[3, 4\]'):
        new(str(tmp_path / "b.npz"), trained, changed="accept")
    assert_same_samples(train(str(tmp_path / "a.npz"), trained.preparation, features=["v", "u"]).train.read, trained)


def test_test_arrays_are_matched_by_their_names(tmp_path):
    u, v, y = FIELDS["u"], FIELDS["v"], FIELDS["y"]
    np.savez(tmp_path / "a.npz", u_train=u, v_train=v, y_train=y)
    np.savez(tmp_path / "b.npz", V=v, w=u, y=y)
    data = train(str(tmp_path / "a.npz"), test_path=str(tmp_path / "b.npz"))
    assert_same_samples(data.test.read, data)
    assert [line for line in data.report if "is taken for" in line] == [
        f'{tmp_path / "b.npz"}: "w" is taken for "u_train" of training'
    ]
    assert not train(str(tmp_path / "a.npz"), data.preparation).report


def test_a_run_without_the_record_reads_files_as_they_are_stored(trained, tmp_path):
    older = {name: array for name, array in trained.preparation.items() if not name.startswith(("grids", "coord"))}
    path = write(tmp_path / "new.nc", take={"lat": [3, 2, 1, 0]}, units="degC")
    resumed = train(str(tmp_path / "train.nc"), older, test_path=path)
    assert resumed.preparation.keys() == older.keys()
    assert_same_samples(resumed.test.read, train(path))
    assert_same_samples(new(path, resumed).read, train(path))


def test_the_record_of_format_1_is_read():
    arrays = json.loads(Path(__file__).with_name("grids_1.json").read_text())
    record = GridRecord.from_arrays({name: np.array(value) for name, value in arrays.items()})
    assert (record.target.names, record.target.units, record.target.sample_axis) == (("lat",), "K", "time")
    assert record.features["u"].axes[0].coordinates.tolist() == [52.5, 50.0]


def test_joined_files_are_read_on_the_grid_of_the_first(trained, tmp_path):
    def join(**layout):
        folder = Path(tempfile.mkdtemp(dir=tmp_path))  # the files of an earlier call may still be open
        files = write(folder / "a.nc"), write(folder / "b.nc", **layout)
        with h5py.File(folder / "joined.h5", "w") as file:
            for name, values in FIELDS.items():
                joined = h5py.VirtualLayout((40, 3, 4, 4), values.dtype)
                for start, path in zip((0, 20), files, strict=True):
                    joined[start : start + 20] = h5py.VirtualSource(Path(path).name, name, values.shape)
                file.create_virtual_dataset(name, joined)
        return str(folder / "joined.h5")

    with pytest.raises(DataError, match=r'in b\.nc, "u" is in degC, but in a\.nc in K'):
        train(join(units="degC"))
    assert 'in b.nc, the axis "lat" has' in " ".join(train(join(lat=[12, 11, 10, 9])).report)
    joined = train(join(order=["time", "level", "lon", "lat"], take={"lat": [3, 2, 1, 0]}))
    assert_same_samples(lambda rows: joined.train.read(rows + 20), trained)
    assert_same_samples(new(write(tmp_path / "new.nc", take={"level": [2, 1, 0]}), joined).read, trained)


def test_stations_and_curvilinear_grids_are_known_by_their_auxiliary_coordinates(tmp_path):
    xarray_like = {
        "site": (["station"], np.array([b"Ulm", b"Hof", b"Aue"])),
        "height": (["j", "i"], np.eye(4).cumsum(0)),
    }

    def written(name, order):
        with h5py.File(tmp_path / name, "w") as file:
            for dimension, length in {"time": 20, "station": 3, "j": 4, "i": 4}.items():
                file[dimension] = np.zeros(length)
                file[dimension].make_scale("This is a netCDF dimension but not a netCDF variable")
            variables = {
                **xarray_like,
                "u": (["time", "station", "j", "i"], FIELDS["u"]),
                "y": (["time"], AXES["time"]),
            }
            for variable, (dimensions, values) in variables.items():
                file[variable] = values[tuple(order if axis in ("station", "j") else ALL for axis in dimensions)]
                for axis, dimension in zip(file[variable].dims, dimensions, strict=True):
                    axis.attach_scale(file[dimension])
            file["u"].attrs["coordinates"] = "site height"
        return str(tmp_path / name)

    trained = train(written("a.nc", ALL))
    assert_same_samples(new(written("b.nc", slice(None, None, -1)), trained).read, trained)


def test_an_axis_of_length_1_may_be_absent_but_not_another():
    def grid(*levels):
        return SampleGrid((*(Axis(1, "level", np.array([level])) for level in levels), Axis(2, "lat")))

    assert not align("u", grid(), grid(500)).differences
    assert align("u", grid(850), grid(500)).differences == ('the axis "level" has [850], but in training [500]',)


@pytest.mark.parametrize(
    "spellings",
    [
        ["m/s", "m s-1", "m s**-1", "m.s^-1", "metres per second", "m s⁻¹"],
        ["degC", "°C", "degrees Celsius", "degree_C", "Celsius", "deg C"],
        ["K", "Kelvin", "degK"],
        ["kg m-2 s-1", "kg/m2/s", "kg/(m^2 s)"],
        ["1", "(0 - 1)", "kg kg-1"],
        ["hPa", "millibars", "mb"],
        ["degrees_north", "degree_N", "degrees"],
    ],
)
def test_spellings_of_a_unit(spellings):
    assert all(same_units(spellings[0], other) for other in [*spellings, ""])
    assert not any(same_units(units, other) for units in spellings for other in ("Pa", "degF", "%", "km/s", "1e-3"))
