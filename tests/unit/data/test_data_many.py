"""Many files need no more descriptors than one, and many columns no more work for each than few."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hpctrain.data.sources.kinds import open_source
from hpctrain.data.sources.source import SourceOptions
from hpctrain.errors import DataError

NUM_FILES = 150


def num_descriptors() -> int:
    return len(os.listdir("/dev/fd"))


@pytest.mark.parametrize("source", ["csv", "parquet", "npy", "cifar", "text"])
def test_the_files_of_a_folder_do_not_stay_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str) -> None:
    monkeypatch.setattr("hpctrain.data.sources.files._SMALL_BYTES", 0)
    writers: dict[str, Callable[[int], Any]] = {
        "csv": lambda number: (tmp_path / f"{number}.csv").write_text("a,y\n1,0\n"),
        "parquet": lambda number: pq.write_table(pa.table({"a": [1], "y": [0]}), tmp_path / f"{number}.parquet"),
        "npy": lambda number: np.save(tmp_path / f"{number or 'y'}.npy", np.zeros(NUM_FILES)),
        "cifar": lambda number: (tmp_path / f"data_batch_{number}.bin").write_bytes(bytes(3073)),
        "text": lambda number: (tmp_path / f"{number}.txt").write_text("x" * 65),
    }
    for number in range(NUM_FILES):
        writers[source](number)
    before = num_descriptors()
    opened = open_source(source, SourceOptions(str(tmp_path)))
    assert len(opened.read(np.arange(len(opened)))[0]) == NUM_FILES
    assert num_descriptors() < before + 5


def test_a_virtual_dataset_of_many_files(tmp_path: Path) -> None:
    """HDF5 reads zeros from a file that it cannot open."""
    values = np.arange(2.0 * NUM_FILES).reshape(-1, 1) + 1
    layout = h5py.VirtualLayout(values.shape, values.dtype)
    for start in range(0, len(values), 2):
        with h5py.File(tmp_path / f"{start}.h5", "w") as file:
            file["x"] = values[start : start + 2]
        layout[start : start + 2] = h5py.VirtualSource(f"{start}.h5", "x", shape=(2, 1))
    with h5py.File(tmp_path / "all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
        file["y"] = np.zeros(len(values), int)
    before = num_descriptors()
    source = open_source("hdf5", SourceOptions(str(tmp_path / "all.h5")))
    for rows in (np.arange(len(values)), np.array([299, 0, 140, 0, 77, 250, 33])):
        np.testing.assert_array_equal(source.read(rows)[0], values[rows])
        assert num_descriptors() < before + 70
    (tmp_path / "8.h5").unlink()
    with pytest.raises(DataError, match=r'all.h5: "/x" has values in 8.h5, which does not exist'):
        open_source("hdf5", SourceOptions(str(tmp_path / "all.h5")))


class CountedName(str):
    """Counts its comparisons, of which a search through a list makes one for each column."""

    __slots__ = ()
    comparisons = 0

    def __eq__(self, other: object) -> bool:
        CountedName.comparisons += 1
        return super().__eq__(other)

    def __hash__(self) -> int:
        return super().__hash__()


@pytest.mark.parametrize("source", ["csv", "parquet", "npy", "hdf5"])
def test_a_column_is_found_without_a_search(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str) -> None:
    columns: dict[str, Any] = {name: [0.5, 1.5] for name in (*(f"c{number}" for number in range(200)), "label")}
    path = tmp_path / f"wide.{source.replace('npy', 'npz')}"
    if source == "csv":
        path.write_text(",".join(columns) + "\n" + ",".join("1" * len(columns)) + "\n")
    elif source == "parquet":
        pq.write_table(pa.table(columns), path)
    elif source == "npy":
        np.savez(path, **columns)
    else:
        with h5py.File(path, "w") as file:
            file.update(columns)
    monkeypatch.setattr(CountedName, "comparisons", 0)
    opened = open_source(source, SourceOptions(str(path), features=tuple(map(CountedName, [*columns][:-1]))))
    assert opened.read(np.arange(1))[0].shape == (1, 200)
    assert 200 <= CountedName.comparisons < 200 * 30
