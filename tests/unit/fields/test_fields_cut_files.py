"""A netCDF file that has lost a value at its end is refused, and no whole file is."""

import os

import netCDF4
import numpy as np
import pytest
import xarray
from support.fields import weather

from hpctrain import DataError, FieldWindows
from hpctrain.fields.files import open_file

CLASSIC = ["NETCDF3_CLASSIC", "NETCDF3_64BIT_OFFSET", "NETCDF3_64BIT_DATA"]
TYPES = ["i1", "i2", "i4", "f4", "f8"]
WIDE_TYPES = ["u1", "u2", "u4", "i8", "u8"]
SHAPES = [(), ("x",), ("y", "x"), ("time",), ("time", "x"), ("time", "y", "x")]


def write_random_file(file, file_format, random):
    """No byte of a value is 0, so the library gives other values for each byte that is lost."""
    types = TYPES + WIDE_TYPES if file_format == "NETCDF3_64BIT_DATA" else TYPES
    lengths = {"time": random.integers(0, 4), "y": random.integers(1, 4), "x": random.integers(1, 6)}
    with netCDF4.Dataset(file, "w", format=file_format) as dataset:
        for name, length in lengths.items():
            dataset.createDimension(name, None if name == "time" else length)
        dataset.history = "é" * random.integers(1, 50)
        for number in range(random.integers(1, 4)):
            dtype = np.dtype(random.choice(types))
            dimensions = SHAPES[random.integers(len(SHAPES))] if number else SHAPES[random.integers(3)]
            variable = dataset.createVariable("v" * (number + 1), dtype, dimensions)
            variable.levels = np.ones(random.integers(1, 4), random.choice(types))
            value = np.frombuffer(b"\x11" * dtype.itemsize, dtype)[0]
            variable[...] = np.full([lengths[name] for name in dimensions], value)


def values_of(file):
    with netCDF4.Dataset(file) as dataset:
        return {name: variable[...].tolist() for name, variable in dataset.variables.items()}


@pytest.mark.parametrize("file_format", CLASSIC)
def test_a_classic_file_is_refused_exactly_if_it_has_lost_a_value(file_format, tmp_path):
    random, file = np.random.default_rng(0), tmp_path / "a.nc"
    for _ in range(40):
        write_random_file(file, file_format, random)
        whole = values_of(file)
        while values_of(file) == whole:  # only padding is lost so far
            needed = file.stat().st_size
            open_file(file).close()
            os.truncate(file, needed - 1)
        with pytest.raises(DataError, match=f"it has {needed - 1:,} bytes, but its variables need {needed:,}"):
            open_file(file)


@pytest.mark.parametrize("file_format", [*CLASSIC, "NETCDF4"])
@pytest.mark.parametrize("unlimited", [[], ["time"]])
def test_fields_refuse_a_file_wherever_it_is_cut(file_format, unlimited, tmp_path):
    file = tmp_path / "a.nc"
    fields = weather()[["t2m"]].assign_attrs(history="regridded; " * 500)
    with netCDF4.Dataset(file, "w", format=file_format) as dataset:
        fields.dump_to_store(xarray.backends.NetCDF4DataStore(dataset), unlimited_dims=unlimited)
    FieldWindows.split(str(file), "t2m", decoded_copy="none")
    num_bytes = file.stat().st_size
    for length in (num_bytes - 4, num_bytes - 4000, 3000, 40, 8):
        cut = tmp_path / f"{length}.nc"  # HDF5 does not look again at a file that this process still has open
        cut.write_bytes(file.read_bytes()[:length])
        with pytest.raises(DataError, match=rf"{length}\.nc (is incomplete|cannot be read)"):
            FieldWindows.split(str(cut), "t2m", decoded_copy="none")


def test_a_replaced_file_is_read_anew_although_the_old_one_is_open(tmp_path):
    for name, value in {"a.nc": 1.0, "b.nc": 2.0}.items():
        xarray.Dataset({"z": ("time", [value])}).to_netcdf(tmp_path / name)
    with open_file(tmp_path / "a.nc"), xarray.open_dataset(tmp_path / "a.nc"):
        (tmp_path / "b.nc").replace(tmp_path / "a.nc")
        with open_file(tmp_path / "a.nc") as dataset:
            assert dataset["z"].values == [2.0]
