"""netCDF-4 files as the netCDF library and xarray write them; see netcdf/make.py."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pytest

from hpctrain.data.sources.hdf5 import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError
from hpctrain.job.record import read_record

Open = Callable[..., Any]
FIELDS, CODED = (str(Path(__file__).parent / "netcdf" / name) for name in ("fields.nc", "coded.nc"))
WIND = np.arange(48.0).reshape(4, 4, 3)
NAN = np.nan


def read(path: str | Path, **options: Any) -> tuple[np.ndarray, np.ndarray]:
    source = open_source(SourceOptions(str(path), **options))
    return source.read(np.arange(len(source)))


def test_only_data_along_the_dimension_of_the_samples_are_features() -> None:
    """The dimension "y" is as long as "time", and is called like a target."""
    inputs, targets = read(FIELDS)
    np.testing.assert_array_equal(inputs, WIND)
    assert targets.tolist() == ["calm", "gale", "föhn", "calm"]
    assert open_source(SourceOptions(FIELDS)).notes == (
        f'{FIELDS}: no features, unless data.features names them: "height" (without the dimension "time"); '
        '"projection" (single values); "station", "time", "time_bounds", "y" (coordinates)',
    )
    np.testing.assert_array_equal(read(FIELDS, targets="ignored")[0], WIND)


def test_coordinates_can_be_requested() -> None:
    inputs, targets = read(FIELDS, features=("time",), target="station")
    assert (inputs.tolist(), targets.tolist()) == ([[10], [20], [30], [40]], [7, 8, 9, 7])


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("unsigned", [0, 200, NAN, 254]),
        ("packed", [5, 20005, NAN, 6.5]),
        ("unwritten", [1, 2, 3, NAN]),
        ("counts", [1, 2, NAN, NAN]),
        ("bytes", [255, 2, 3, 4]),
        ("valid", [1, NAN, 10, NAN]),
    ],
)
def test_values_are_those_that_the_netcdf_library_reads(name: str, values: list[float]) -> None:
    np.testing.assert_array_equal(read(CODED, features=(name,))[0][:, 0], values)


def test_the_conventions_can_be_limited() -> None:
    features = ("unsigned", "packed", "valid")
    assert read(CODED, features=features, netcdf="packing")[0][1].tolist() == [-56, -25536 / 2 + 5, -999]
    assert read(CODED, features=features, netcdf="none")[0][2].tolist() == [-1, -1, 10]
    assert read(CODED, netcdf="packing", unwritten="accept")[0].shape == (4, 7)  # with the dimension
    assert read(CODED)[0].shape == (4, 6)


@pytest.mark.parametrize(("recorded", "conventions"), [({}, "none"), ({"header": "auto"}, "packing")])
def test_a_run_of_a_release_keeps_its_conventions(tmp_path: Path, recorded: dict[str, str], conventions: str) -> None:
    (tmp_path / "job.json").write_text(json.dumps({"data": {"source": "hdf5", "path": CODED, **recorded}}))
    data = read_record(tmp_path / "job.json").job().data
    assert (data.netcdf, data.legacy_netcdf) == (conventions, True)


@pytest.mark.parametrize("size", [1, 3])
def test_a_label_may_be_missing(open_ranks: Open, everything: Open, size: int) -> None:
    settings = {"source": "hdf5", "path": CODED, "features": ["bytes"], "test_fraction": 0.0, "normalize": "none"}
    with pytest.raises(DataError, match=r'sample 2 \(from 0\), array "y"'):
        open_ranks(size, **settings)
    opened = open_ranks(size, missing="drop", **settings)
    assert opened[0].train.class_names == ("0", "1")
    assert [part.tolist() for part in everything(opened)[1:]] == [[[255], [2], [4]], [0, 1, 1]]


@pytest.mark.parametrize(
    ("dtype", "mark", "first"),
    [("i2", NAN, 0), ("i2", 1e20, 0), ("i2", 0.5, 0), ("i2", "none", 0), ("i2", "0", NAN), (">i2", 0.0, NAN)],
)
def test_a_mark_of_another_type_than_the_values(tmp_path: Path, dtype: str, mark: Any, first: float) -> None:
    with h5py.File(tmp_path / "a.nc", "w") as file:
        file["x"], file["y"] = np.array([0, 7], dtype), [0, 1]
        file["x"].attrs["missing_value"] = mark
    np.testing.assert_array_equal(read(tmp_path / "a.nc")[0][:, 0], [first, 7])


def test_samples_along_a_later_axis_are_refused_even_if_the_lengths_agree(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "a.nc", "w") as file:
        file["x"], file["y"] = np.eye(3), [0, 1, 0]
        for name in ("level", "time"):
            file[name] = np.arange(3)
            file[name].make_scale(name)
        for variable, axis, name in (("x", 0, "level"), ("x", 1, "time"), ("y", 0, "time")):
            file[variable].dims[axis].attach_scale(file[name])
    with pytest.raises(DataError, match=r'"x" has the dimensions \(level, time\), but that of the samples, "time"'):
        read(tmp_path / "a.nc")


def test_unsigned_numbers_that_were_never_written_are_missing(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "half.h5", "w") as file:
        x = file.create_dataset("x", (4, 1), "i2", fillvalue=-32767)
        x[:2] = 5
        x.attrs["_Unsigned"] = "true"
        file["y"] = np.arange(4) % 2
    np.testing.assert_array_equal(read(tmp_path / "half.h5")[0][:, 0], [5, 5, NAN, NAN])
