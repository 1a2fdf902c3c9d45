"""Fields name the values that their files have never stored, and the files that they do not read."""

import json
import os
import shutil
import sys
from pathlib import Path

import netCDF4
import numpy as np
import pytest
import zarr
from support.fields import weather

from hpctrain import DataError, FieldWindows

PACKING = {"dtype": "i2", "scale_factor": 0.01, "add_offset": 273.15, "_FillValue": -32767}


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def h5py():
    """The extra `fields` lacks it on a Python for which it has no wheel."""
    return pytest.importorskip("h5py")


def notes(path, name="t2m", **settings):
    return FieldWindows.split(path, name, decoded_copy="none", **settings)[0].period.series.notes


def write_store(version, **encoding):
    encoding = {"t2m": {"chunks": (4, 7, 5), **encoding}}
    weather()[["t2m"]].to_zarr("a.zarr", zarr_format=version, encoding=encoding, consolidated=False)
    assert not notes("a.zarr")


@pytest.mark.parametrize(
    ("version", "encoding", "lost", "meaning"),
    [
        (2, PACKING, "2.0.1", "count as missing"),
        (3, PACKING, "c/2/0/1", "are read as 273.15"),
        (2, {}, "2.0.1", "count"),
    ],
)
def test_a_lost_chunk_of_zarr_is_named(version, encoding, lost, meaning, capsys):
    write_store(version, **encoding)
    Path("a.zarr/t2m", lost).unlink()
    (note,) = notes("a.zarr")
    assert f'"t2m" lacks 1 of 16 chunks, the first at [8, 0, 5], in the rows 8 to 11. These values {meaning}' in note
    assert capsys.readouterr().err == f"note: {note}\n"


def test_a_lost_chunk_of_version_3_whose_fill_value_is_nan_counts_as_missing():
    write_store(3)
    metadata = Path("a.zarr/t2m/zarr.json")  # an old xarray writes 0 there
    metadata.write_text(json.dumps(json.loads(metadata.read_text()) | {"fill_value": "NaN"}))
    Path("a.zarr/t2m/c/2/0/1").unlink()
    (note,) = notes("a.zarr")
    assert '"t2m" lacks 1 of 16 chunks, the first at [8, 0, 5], in the rows 8 to 11. These values count' in note


def test_lost_shards_and_chunks_that_a_shard_lacks_are_named():
    write_store(3, shards=(12, 7, 10), **PACKING)
    shutil.rmtree("a.zarr/t2m/c/2")
    zarr.open_array("a.zarr/t2m")[4:8, :, 5:] = 0  # the writer leaves out a chunk that equals the fill value
    assert "lacks 5 of 16 chunks, the first at [4, 0, 5], in the rows 4 to 7, 24 to 29" in notes("a.zarr")[0]


@pytest.mark.parametrize("fill", [None, False])
def test_a_half_written_netcdf_file(fill, h5py):
    weather()[["sst"]].to_netcdf("a.nc")
    with netCDF4.Dataset("a.nc", "a") as file:
        variable = file.createVariable("t2m", "i2", ("time", "lat", "lon"), chunksizes=(3, 7, 9), fill_value=fill)
        variable[:27] = weather().t2m.values[:27]
    lack = '"t2m" lacks 1 of 10 chunks, the first at .27, 0, 0., in the rows 27 to 29'
    if fill is False:
        with pytest.raises(DataError, match=f"{lack}, and has no fill value"):
            notes("a.nc")
    else:
        assert "in the rows 27 to 29. These values count as missing" in notes("a.nc")[0]


@pytest.mark.parametrize(
    ("name", "problem"),
    [("other.h5", r"has values in part\.h5, which does not exist"), ("part.h5", "values of different rows are mixed")],
)
def test_a_virtual_dataset_with_an_absent_or_wider_source_is_refused(name, problem, h5py):
    with h5py.File(name, "w") as file:
        file["t2m"] = np.ones((30, 7, 11), "f4")
    layout = h5py.VirtualLayout((30, 7, 9), "f4")
    layout[:] = h5py.VirtualSource("part.h5", "t2m", (30, 7, 9))
    weather()[["sst"]].to_netcdf("a.nc")
    with h5py.File("a.nc", "a") as file:
        variable = file.create_virtual_dataset("t2m", layout)
        for dimension, name in zip(variable.dims, ("time", "lat", "lon"), strict=True):
            dimension.attach_scale(file[name])
    with pytest.raises(DataError, match=problem):
        notes("a.nc")


def test_without_h5py_one_note_says_that_files_are_not_checked(monkeypatch):
    Path("data").mkdir()
    for first in range(0, 30, 6):
        weather().isel(time=slice(first, first + 6)).to_netcdf(f"data/{first:02}.nc")
    weather()[["t2m"]].to_netcdf("classic.nc", format="NETCDF3_64BIT")
    monkeypatch.setitem(sys.modules, "h5py", None)
    assert notes("data") == ["netCDF-4 files are not checked for values that were never stored: install h5py"]
    assert not notes("classic.nc")


def test_a_short_raw_file_is_named(h5py):
    weather()[["sst"]].to_netcdf("a.nc")
    with h5py.File("a.nc", "a") as file:
        variable = file.create_dataset("t2m", data=weather().t2m.values, external="raw.bin")
        for dimension, name in zip(variable.dims, ("time", "lat", "lon"), strict=True):
            dimension.attach_scale(file[name])
    assert not notes("a.nc")
    os.truncate("raw.bin", 800)
    with pytest.raises(DataError, match=r"only 800 bytes\. These values are read as 0.*data\.unwritten=accept"):
        notes("a.nc")
    assert "of raw.bin, which has only 800 bytes" in notes("a.nc", unwritten="accept")[0]


def test_a_compression_that_netcdf_lacks_is_named(h5py):
    weather()[["sst"]].to_netcdf("a.nc")
    with h5py.File("a.nc", "a") as file:
        variable = file.create_dataset("t2m", data=np.ones((30, 7, 9)), compression="lzf")
        for dimension, name in zip(variable.dims, ("time", "lat", "lon"), strict=True):
            dimension.attach_scale(file[name])
    with pytest.raises(DataError, match=r'"t2m" is compressed with lzf \(HDF5 filter 32000\).*hdf5plugin'):
        notes("a.nc")


def test_files_that_are_left_out_are_counted(h5py):
    Path("data").mkdir()
    for name in ("a.nc", "b.nc.part", "c.h5"):
        weather().to_netcdf(f"data/{name}")
    assert notes("data") == ["data: files that are not read: 1 .h5, 1 .part"]
    assert not notes("data/c.h5")


def test_a_valid_range_that_is_ignored_is_named(h5py):
    weather()[["t2m"]].to_netcdf("a.nc", encoding={"t2m": PACKING})
    assert not notes("a.nc")
    shutil.copy("a.nc", "b.nc")
    with netCDF4.Dataset("b.nc", "a") as file:
        file["t2m"].setncattr("valid_range", np.float32([150, 350]))
    (note,) = notes("b.nc")
    assert note.startswith('the valid range of "t2m" is ignored')
