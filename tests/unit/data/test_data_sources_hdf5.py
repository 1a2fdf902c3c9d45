"""HDF5 files."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpctrain.data.sources import hdf5
from hpctrain.data.sources.hdf5 import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError

h5py = pytest.importorskip("h5py")
Open = Callable[..., Any]
X = np.random.default_rng(0).normal(size=(500, 4))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("scans/x", data=X, chunks=(16, 4), compression="gzip")
        file["label"] = np.arange(500) % 3
        file["word"] = [("red", "green")[row % 2] for row in range(500)]
        file["short"] = np.arange(3)
        file.create_dataset("ragged", (500,), dtype=h5py.vlen_dtype(np.float64))
    return tmp_path / "a.h5"


@pytest.mark.parametrize("rows", [[3, 1, 2, 3], [499, 0, 250, 0], [7], []])
def test_rows_in_any_order(file: Path, rows: list[int]) -> None:
    source = open_source(SourceOptions(str(file), features=("scans/x",)))
    inputs, targets = source.read(np.array(rows, dtype=np.int64))
    np.testing.assert_array_equal(inputs, X[rows])
    np.testing.assert_array_equal(targets, np.arange(500)[rows] % 3)
    assert inputs.shape == (len(rows), 4)


@pytest.mark.parametrize(("dtype", "width"), [("<f4", 2000), (">f8", 3), ("u1", 1), ("?", 5), ("<f2", 700)])
@pytest.mark.parametrize("userblock_size", [0, 1024])
def test_datasets_without_chunks_are_read_without_h5py(tmp_path, monkeypatch, dtype, width, userblock_size):
    values = np.random.default_rng(0).integers(0, 3, (500, width)).astype(dtype)
    with h5py.File(tmp_path / "linked.h5", "w", userblock_size=userblock_size) as linked:
        linked["x"] = values
    with h5py.File(tmp_path / "a.h5", "w", userblock_size=userblock_size) as file:
        file["x"], file["label"] = h5py.ExternalLink("linked.h5", "x"), np.arange(500) % 3
    source = open_source(SourceOptions(str(tmp_path / "a.h5")))
    monkeypatch.delattr(hdf5, "_rows_of")
    for rows in map(np.array, ([499, 2], [0], [7, 8, 9, 9, 3, 4], range(500), range(499, 0, -3))):
        np.testing.assert_equal(source.read(rows), (values[rows], rows % 3))
    os.truncate(tmp_path / "linked.h5", 100)
    with pytest.raises(DataError, match="truncated"):
        source.read(np.array([499]))


def test_numbers_that_hdf5_converts_are_read_by_it(tmp_path):
    of_12_bits = h5py.h5t.STD_I16LE.copy()
    of_12_bits.set_precision(12)
    of_12_bits.set_offset(2)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        h5py.h5d.create(file.id, b"x", of_12_bits, h5py.h5s.create_simple((3, 1)))
        file["x"][:, 0], file["label"] = [-5, 0, 9], [0, 1, 0]
    assert open_source(SourceOptions(str(tmp_path / "a.h5"))).read(np.array([2, 0]))[0].tolist() == [[9], [-5]]


def test_words_are_classes(open_ranks: Open, everything: Open, file: Path) -> None:
    opened = open_ranks(
        3, source="hdf5", path=str(file), features=["scans/x"], target="word", test_fraction=0.0, normalize="none"
    )
    _, inputs, targets = everything(opened)
    np.testing.assert_array_equal(inputs, X)
    np.testing.assert_array_equal(targets, (np.arange(500) + 1) % 2)
    assert opened[0].train.class_names == ("green", "red")


def test_bad_files(open_one: Open, file: Path, tmp_path: Path) -> None:
    settings = {"source": "hdf5", "path": str(file)}
    with pytest.raises(DataError, match='has no array "scan/x"; the nearest is "scans/x"'):
        open_one(features=["scan/x"], **settings)
    with pytest.raises(DataError, match=r"differ in their numbers of samples \(short 3, label 500\)"):
        open_one(features=["short"], **settings)
    with pytest.raises(DataError, match='array "ragged" is object, but inputs must be'):
        open_one(features=["ragged"], **settings)
    (tmp_path / "text.h5").write_text("hello")
    with pytest.raises(DataError, match=r"text.h5 cannot be read: .*signature not found"):
        open_one(source="hdf5", path=str(tmp_path / "text.h5"))


def test_links_lead_to_datasets_and_each_is_learned_from_once(tmp_path: Path) -> None:
    with h5py.File(tmp_path / "far.h5", "w") as far:
        far["x"] = X
    with h5py.File(tmp_path / "links.h5", "w") as file:
        file["raw/label"] = np.arange(500) % 3
        file["label"], file["answer"] = h5py.SoftLink("/raw/label"), file["raw/label"]  # soft, hard
        file["x"], file["here"] = h5py.ExternalLink("far.h5", "/x"), h5py.SoftLink("/")
    source = open_source(SourceOptions(str(tmp_path / "links.h5")))
    assert source.input_shape == (4,)
    np.testing.assert_array_equal(source.read(np.arange(9))[0], X[:9])
    assert source.read_targets(np.arange(4)).tolist() == [0, 1, 2, 0]
    assert open_source(SourceOptions(str(tmp_path / "links.h5"), target="raw/label")).input_shape == (4,)
    (tmp_path / "far.h5").unlink()
    with pytest.raises(DataError, match=r'links.h5: "x" is a link to far.h5 /x, which does not exist'):
        open_source(SourceOptions(str(tmp_path / "links.h5")))


@pytest.mark.parametrize("size", [1, 2])
def test_numbers_as_netcdf_stores_them(open_ranks: Open, everything: Open, tmp_path: Path, size: int) -> None:
    """Packed into integers, and with values that mark missing ones."""
    missing = -(2**63) + 2  # the usual one for int64; float64 does not represent it
    for name, labels in {"whole": [0, 1, 0, 1], "gap": [0, 1, 0, missing]}.items():
        with h5py.File(tmp_path / f"{name}.nc", "w") as file:
            file["kelvin"] = np.array([0, 100, -32768, 300], np.int16)
            file["kelvin"].attrs.update(scale_factor=np.array([0.01]), add_offset=273.15, _FillValue=np.int16(-32768))
            file["rain"] = np.array([1, 9.96921e36, 3, 4], np.float32)
            file["rain"].attrs["missing_value"] = 9.96921e36
            file["label"] = labels
            file["label"].attrs["_FillValue"] = np.array([missing])
    settings = {"source": "hdf5", "path": str(tmp_path / "whole.nc"), "test_fraction": 0.0, "normalize": "none"}
    with pytest.raises(DataError, match="has 2 missing values in 2 of 4 samples"):
        open_ranks(size, **settings)
    opened = open_ranks(size, missing="drop", **settings)
    np.testing.assert_allclose(everything(opened)[1], [[273.15, 1], [276.15, 4]])
    assert opened[0].train.class_names == ("0", "1")
    gap = open_ranks(size, missing="drop", **{**settings, "path": str(tmp_path / "gap.nc")})
    assert (len(gap[0].train), gap[0].train.class_names) == (1, ("0",))


def test_labels_in_bytes_and_damaged_chunks(open_one: Open, file: Path, tmp_path: Path) -> None:
    with h5py.File(tmp_path / "b.h5", "w") as words:
        words["x"], words["y"] = X[:2], np.array(["caf\u00e9".encode(), b"tea"])
    assert open_one(source="hdf5", path=str(tmp_path / "b.h5"), test_fraction=0.0).train.class_names == (
        "caf\u00e9",
        "tea",
    )
    with h5py.File(file) as whole:
        place = whole["scans/x"].id.get_chunk_info(9).byte_offset
    content = bytearray(file.read_bytes())
    content[place : place + 99] = b"\xff" * 99
    file.write_bytes(content)
    with pytest.raises(DataError, match=r"a.h5: rows 0 to 499 cannot be read"):
        open_one(source="hdf5", path=str(file), features=["scans/x"], target="label")


def test_garbage_of_h5py_blocks_no_thread_that_brings_its_bytes(file: Path) -> None:
    """In a process of its own, which would wait for ever."""
    program = """
import gc, io, sys
from concurrent.futures import ThreadPoolExecutor
import h5py, numpy as np
from hpctrain.data.sources.hdf5 import HdfRows

class Remote(io.FileIO):
    def readinto(self, buffer):
        return helper.submit(self.bring, buffer).result()

    def bring(self, buffer):
        lists = [[] for _ in range(10_000)]  # so that Python looks for garbage
        return super().readinto(buffer)

helper = ThreadPoolExecutor(1)
with h5py.File(Remote(sys.argv[1]), "r") as file:
    rows = HdfRows(file["scans/x"], sys.argv[1], False)
    for start in range(0, 500, 16):
        garbage = [file["label"]]
        garbage.append(garbage)
        del garbage
        print(*rows[np.arange(start, min(start + 16, 500))].ravel())
    gc.collect()
"""
    printed = subprocess.check_output([sys.executable, "-c", program, str(file)], text=True, timeout=60)
    np.testing.assert_array_equal(np.array(printed.split(), float), X.ravel())
