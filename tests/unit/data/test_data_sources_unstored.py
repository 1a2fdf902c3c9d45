"""Values of HDF5 files that were never stored, and compressions that need plugins."""

import os
import subprocess
import sys
from pathlib import Path

import h5py
import numpy as np
import pytest

from hpctrain.data.sources.catalog import Catalog
from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.data.sources.unstored import Unstored
from hpctrain.errors import DataError

X = np.arange(1.0, 61).reshape(30, 2)


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def opened(path="all.h5", catalog=None, unwritten="accept", **options):
    return open_source("hdf5", SourceOptions(path, unwritten=unwritten, **options), catalog)


def join(folder=Path(), parts=(0, 1, 2), sliced=False):
    """Three files of ten rows, and all.h5, which maps these parts."""
    layout = h5py.VirtualLayout(X.shape, X.dtype)
    for part in parts:
        rows = slice(10 * part, 10 * part + 10)
        with h5py.File(folder / f"{part}.h5", "w") as file:
            file["x"] = X[rows]
        source = h5py.VirtualSource(f"{part}.h5", "x", (10, 2))
        layout[rows] = source[:10] if sliced else source
    with h5py.File(folder / "all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
        file["y"] = np.arange(30) % 2


def test_a_half_written_file_is_named_by_one_rank(monkeypatch):
    with h5py.File("all.h5", "w") as file:
        x = file.create_dataset("x", X.shape, "i2", chunks=(4, 2), compression="gzip")
        x[:8], x[16:20] = X[:8], X[16:20]
        x.attrs["add_offset"] = 273.15
        file.create_dataset("y", (30,), "i8", fillvalue=-1).attrs["_FillValue"] = -1
        file.create_dataset("unused", (30,), "f4")
    catalog = Catalog()
    notes = opened(catalog=catalog, features=("x",)).notes
    assert [note.partition(": unless")[0] for note in notes] == [
        'all.h5: "x" lacks 5 of 8 chunks, the first at [8, 0], in the rows 8 to 15, 20 to 29. '
        "These values are read as 273.15",
        'all.h5: "y" was created, but never written. These values count as missing',
    ]
    monkeypatch.setattr(Unstored, "add_dataset", None)
    assert opened(catalog=catalog, features=("x",)).notes == notes


@pytest.mark.parametrize("sliced", [False, True])
@pytest.mark.parametrize(
    ("content", "problem"),
    [({"other": X[:10]}, "is absent"), ({"x": X[:9]}, r"has only the shape \[9, 2\]"), (None, "is absent or cannot")],
)
def test_a_broken_source_of_a_virtual_dataset_is_refused(content, problem, sliced):
    join(sliced=sliced)
    assert not opened().notes
    Path("1.h5").write_bytes(b"")
    if content:
        with h5py.File("1.h5", "w") as file:
            file.update(content)
    with pytest.raises(DataError, match=f'"x" takes the rows 10 to 19 from "x" in 1.h5, which {problem}'):
        opened()
    assert "1.h5" in opened(legacy_netcdf=True).notes[0]


def map_whole(stored, declared, virtual, place=...):
    """all.h5 takes a source that it has declared with one shape, and that is stored with another."""
    with h5py.File("part.h5", "w") as file:
        file["x"] = np.arange(np.prod(stored), dtype="f8").reshape(stored)
    layout = h5py.VirtualLayout(virtual, "f8")
    for region in place if isinstance(place, list) else [place]:
        layout[region] = h5py.VirtualSource("part.h5", "x", declared)
    with h5py.File("all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
        file["y"] = np.arange(virtual[0]) % 2


def test_a_source_that_is_wider_than_declared_is_refused():
    map_whole((10, 6), (10, 4), (10, 4))
    with pytest.raises(DataError, match=r"part\.h5, which has the shape \[10, 6\], so values of different rows"):
        opened()
    assert "part.h5" in opened(legacy_netcdf=True).notes[0]


@pytest.mark.parametrize(("virtual", "place"), [((10, 4), ...), ((2, 10, 4), [0, 1])])
def test_a_wider_source_that_could_be_reshaped_is_named(virtual, place):
    map_whole((10, 8), (10, 4), virtual, place)
    assert "[10, 8], so values of different rows are mixed: unless it is reshaped on purpose" in opened().notes[0]


@pytest.mark.parametrize(
    ("stored", "declared", "virtual", "place"),
    [
        ((13, 4), (10, 4), (10, 4), ...),
        ((13, 2, 2), (10, 2, 2), (10, 4), ...),
        ((5, 8), (5, 8), (10, 4), ...),
        ((13,), (10,), (10, 2), [np.s_[:, 0], np.s_[:, 1]]),
        ((13, 4), (10, 4), (20, 4), [np.s_[::2], np.s_[1::2]]),
        ((13, 4), (10, 4), (10, 8), [np.s_[:, ::2], np.s_[:, 1::2]]),
    ],
)
def test_a_source_may_have_more_rows_or_be_reshaped(stored, declared, virtual, place):
    map_whole(stored, declared, virtual, place)
    source = opened()
    assert not source.notes
    assert source.read(np.arange(1, 2))[0].max() < 8


def test_a_slice_may_leave_out_columns_of_its_source():
    join(sliced=True)
    with h5py.File("1.h5", "w") as file:
        file["x"] = np.pad(X[10:20], [(0, 0), (0, 1)])
    source = opened()
    np.testing.assert_array_equal(source.read(np.arange(30))[0], X)
    assert not source.notes


def test_unmapped_rows_and_half_written_sources_are_named():
    join(parts=(0, 2))
    with h5py.File("2.h5", "w") as file:
        file.create_dataset("x", (10, 2), "f8", chunks=(5, 2))[:5] = 1
    in_source, unmapped = opened().notes
    assert '2.h5: "x" lacks 1 of 2 chunks' in in_source
    assert "no source for 20 of 60 values, in the rows 10 to 19. These values are read as 0" in unmapped


def test_a_link_to_a_virtual_dataset_in_another_folder():
    Path("far").mkdir()
    join(Path("far"))
    with h5py.File("links.h5", "w") as file:
        file.update({name: h5py.ExternalLink("far/all.h5", name) for name in "xy"})
    source = opened("links.h5")
    np.testing.assert_array_equal(source.read(np.arange(30))[0], X)
    assert not source.notes
    assert [file.name for file in source.files] == ["0.h5", "1.h5", "2.h5", "all.h5", "links.h5"]


def test_a_virtual_dataset_may_grow_with_its_source():
    with h5py.File("part.h5", "w") as file:
        file.create_dataset("x", data=X, maxshape=(None, 2))
    layout = h5py.VirtualLayout((5, 2), X.dtype, maxshape=(None, 2))
    source = h5py.VirtualSource("part.h5", "x", (5, 2), maxshape=(None, 2))
    layout[: h5py.h5s.UNLIMITED] = source[: h5py.h5s.UNLIMITED]
    with h5py.File("all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
        file["y"] = np.arange(30) % 2
    source = opened()
    np.testing.assert_array_equal(source.read(np.arange(30))[0], X)
    assert (source.notes, source.layouts()[0].file_starts) == ((), (0,))


def write_raw(path, segments):
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=X, external=segments, fillvalue=7)
        file["y"] = np.arange(30) % 2


@pytest.mark.parametrize("last", [[("b.bin", 16, h5py.h5f.UNLIMITED)], [("b.bin", 16, 999), ("unused.bin", 8, 8)]])
def test_a_short_raw_file_is_named(last):
    Path("far").mkdir()
    write_raw("far/all.h5", [("a.bin", 0, 80), *last])
    for name in ("far/b.bin", "unused.bin"):  # HDF5 reads neither
        Path(name).touch()
    source = opened("far/all.h5")
    np.testing.assert_array_equal(source.read(np.arange(30))[0], X)
    assert not source.notes

    os.truncate("b.bin", 408)
    (note,) = opened("far/all.h5").notes
    assert '"x" has values up to byte 416 of b.bin, which has only 408 bytes. These values are read as 0' in note
    Path("b.bin").unlink()
    with pytest.raises(DataError, match="external raw data file"):
        opened("far/all.h5").read(np.arange(30))


def test_a_raw_file_is_looked_for_under_the_prefix_of_hdf5():
    write_raw("all.h5", [("a.bin", 0, X.nbytes)])
    Path("far").mkdir()
    Path("far/a.bin").touch()
    access, unstored = h5py.h5p.create(h5py.h5p.DATASET_ACCESS), Unstored()
    access.set_efile_prefix(b"${ORIGIN}/far")
    with h5py.File("all.h5") as file:
        unstored.add_dataset(h5py.Dataset(h5py.h5d.open(file.id, b"x", access)), Path("all.h5"), None)
    assert "far/a.bin, which has only 0 bytes" in unstored.doubts[0]


def test_a_compression_without_a_plugin_is_named():
    with h5py.File("all.h5", "w") as file:
        x = file.create_dataset("x", (2, 2), "f4", chunks=(2, 2), compression=40000, allow_unknown_filter=True)
        x.id.write_direct_chunk((0, 0), b"compressed")
        file["y"] = [0, 1]
    with pytest.raises(DataError, match=r'"x" is compressed with a filter \(HDF5 filter 40000\).*hdf5plugin'):
        opened()


def test_the_plugins_of_netcdf4_are_found():
    """In a process of its own: to import netCDF4 before h5py would already set the path of plugins."""
    netcdf = pytest.importorskip("netCDF4")
    with netcdf.Dataset("a.nc", "w") as file:
        file.createDimension("sample", 600)
        file.createVariable("x", "f4", ("sample",), compression="zstd")[:] = np.arange(600) % 7
        file.createVariable("y", "i4", ("sample",))[:] = 0
    program = """
import os
os.environ.pop("HDF5_PLUGIN_PATH", None)
import numpy as np
from hpctrain.data.sources.hdf5 import SourceOptions, open_source
print(open_source(SourceOptions("a.nc")).read(np.arange(5, 8))[0].ravel().tolist())
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "[5.0, 6.0, 0.0]\n"


def test_a_source_with_a_packing_of_its_own_is_named():
    join()
    with h5py.File("1.h5", "a") as file:
        file["x"].attrs["scale_factor"] = 0.5
    (note,) = opened(netcdf="none").notes
    assert note.startswith('"x" in 1.h5 has a scale_factor or add_offset that the virtual dataset in all.h5 does not')


@pytest.mark.parametrize(
    ("limits", "netcdf", "is_named", "last"),
    [
        ({"valid_range": [0.0, 10.0]}, "all", True, 30),
        ({"valid_max": 10.0}, "all", True, 30),
        ({"valid_range": [0, 20]}, "all", False, np.nan),
        ({"valid_range": [0, 20], "valid_max": 10.0}, "all", False, np.nan),
        ({"valid_range": [0.0, 10.0]}, "packing", False, 30),
        ({}, "all", False, 30),
    ],
)
def test_a_valid_range_that_is_ignored_is_named(limits, netcdf, is_named, last):
    with h5py.File("all.h5", "w") as file:
        file.create_dataset("x", data=X, dtype="i2").attrs.update(scale_factor=0.5, **limits)
        file["y"] = np.arange(30) % 2
    source = opened(netcdf=netcdf)
    np.testing.assert_array_equal(source.read(np.arange(30))[0][-1, -1], last)
    assert [note.partition(",")[0] for note in source.notes] == ['the valid range of "x" is ignored'] * is_named
