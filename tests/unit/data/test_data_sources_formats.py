"""A file of another format is named, whichever source is asked to read it."""

from __future__ import annotations

import gzip
import pickle
import sqlite3
import zipfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError

FRAME = pd.DataFrame({"a": [1.5, 2.5], "label": [0, 1]})
SOURCES = ("csv", "text", "npy", "parquet", "hdf5", "idx", "cifar", "images")


def zipped(member: str) -> Callable[[Path], None]:
    def write(path: Path) -> None:
        with zipfile.ZipFile(path, "w") as archive:
            archive.writestr(member, FRAME.to_csv())

    return write


def stream(path: Path) -> None:
    table = pa.table(FRAME)
    with pa.ipc.new_stream(path, table.schema) as writer:
        writer.write_table(table)


def database(path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection:
        FRAME.to_sql("samples", connection)


def archive(path: Path) -> None:
    with path.open("wb") as file:
        np.savez(file, x=[1], y=[0])


WRITERS: dict[str, tuple[Callable[[Path], Any], tuple[str, ...]]] = {
    "an Excel workbook": (zipped("[Content_Types].xml"), ()),
    "a zip archive": (zipped("table.csv"), ()),
    "a PyTorch file": (zipped("archive/data.pkl"), ()),
    "a pickle": (lambda path: path.write_bytes(pickle.dumps(FRAME)), ()),
    "an Arrow .Feather. file": (FRAME.to_feather, ()),
    "an Arrow stream": (stream, ()),
    "a netCDF-3 file": (lambda path: path.write_bytes(b"CDF\x01" + bytes(28)), ()),
    "an old MATLAB file": (lambda path: path.write_bytes(b"MATLAB 5.0 MAT-file".ljust(128)), ()),
    "an SQLite database": (database, ()),
    "a Stata file": (lambda path: FRAME.to_stata(path, version=117), ()),
    "compressed with xz": (lambda path: FRAME.to_csv(path, compression="xz"), ()),
    "a Git LFS pointer": (lambda path: path.write_text("version https://git-lfs.github.com/spec/v1\n"), ()),
    "JSON": (lambda path: FRAME.to_json(path, orient="records", indent=2), ("text",)),
    "a web page": (lambda path: path.write_text("\n<!DOCTYPE html>\n<p>Sign in</p>"), ("text",)),
    "text: for a table": (FRAME.to_csv, ("csv", "text")),
    "a Parquet file": (FRAME.to_parquet, ("parquet",)),
    "an HDF5 or netCDF-4 file": (lambda path: h5py.File(path, "w").close(), ("hdf5",)),
    "a NumPy archive": (archive, ("npy",)),
}


@pytest.mark.parametrize("name", WRITERS)
def test_the_format_is_named(tmp_path: Path, name: str) -> None:
    write, readers = WRITERS[name]
    write(tmp_path / "data")
    for source in {*SOURCES} - {*readers}:
        with pytest.raises(DataError, match=f"data is not .*, but {name}"):
            open_source(source, SourceOptions(str(tmp_path / "data")))


def test_inside_gzip_and_without_a_signature(tmp_path: Path) -> None:
    for content, name in ((gzip.compress(b'{"a": 1}'), "JSON"), (np.random.default_rng(0).bytes(999), "binary data")):
        (tmp_path / "data").write_bytes(content)
        with pytest.raises(DataError, match=f"data is not a CSV file, but {name}"):
            open_source("csv", SourceOptions(str(tmp_path / "data")))


@pytest.mark.parametrize("name", ["ORCID", "PAR1", "CDF", "GRIB", "root", "[m]", "<x>", "BZh", "Obj"])
def test_names_of_columns_are_no_signatures(tmp_path: Path, name: str) -> None:
    (tmp_path / "a.csv").write_text(f"{name},label\n1,0\n2,1\n")
    assert open_source("csv", SourceOptions(str(tmp_path / "a.csv"))).columns == ((name,), "label")
