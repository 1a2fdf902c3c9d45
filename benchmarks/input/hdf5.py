"""HDF5 files with rows of 8 kB."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sized
from functools import partial
from pathlib import Path
from typing import Any

import h5py
import numpy as np
from torch.utils.data import default_convert

from benchmarks.input.case import Contender, Files, of_data_loader, of_job

WIDTH = 2048
NUM_ROWS = 43_008  # more than the 256 MiB that a rank prepares in advance
CHUNK_SLOTS = 100_003  # a prime, well above the number of chunks


class Rows:
    """A data set for DataLoader. It is given mean and deviation, and holds the labels in memory."""

    def __init__(self, file: Any) -> None:
        self._inputs, self._labels = file["x"], file["label"][:]

    def __len__(self) -> int:
        return len(self._labels)

    def __getitem__(self, row: int) -> tuple[np.ndarray, int]:
        return (self._inputs[row] - 0.1) / 1.1, self._labels[row]


class Batches:
    """The same with all rows in memory. It makes whole batches."""

    def __init__(self, file: Any) -> None:
        self._inputs, self._labels = file["x"][:], file["label"][:]

    def __len__(self) -> int:
        return len(self._labels)

    def __getitems__(self, rows: list[int]) -> tuple[np.ndarray, np.ndarray]:
        inputs = self._inputs[rows]
        inputs -= 0.1
        inputs /= 1.1
        return inputs, self._labels[rows]


def in_memory(path: Path) -> Iterator[Sized]:
    with h5py.File(path, "r", locking=False) as file:
        yield from of_data_loader(Batches(file), collate_fn=default_convert)


def by_rows(path: Path, **chunk_cache: int) -> Iterator[Sized]:
    with h5py.File(path, "r", locking=False, **chunk_cache) as file:
        yield from of_data_loader(Rows(file))


def write(folder: Path, num_rows: int | None, **storage: Any) -> Files:
    """All chunks have the same content, so that it is compressed only once."""
    path, num_rows = folder / "data.h5", num_rows or NUM_ROWS
    with h5py.File(path, "w") as file:
        file["label"] = np.arange(num_rows) % 10
        inputs = file.create_dataset("x", (num_rows, WIDTH), "f4", **storage)
        height, width = inputs.chunks or (128, WIDTH)
        chunk = np.random.default_rng(0).normal(size=(height, width)).astype("f2").astype("f4")
        stored = zlib.compress(chunk.tobytes(), 4) if inputs.compression else chunk.tobytes()
        for top in range(0, num_rows, height):
            for left in range(0, WIDTH, width):
                if inputs.chunks:
                    inputs.id.write_direct_chunk((top, left), stored)
                else:
                    inputs[top : top + height] = chunk[: num_rows - top]
    contenders: dict[str, Contender] = {
        "hpctrain": partial(of_job, source="hdf5", path=str(path)),
        "hpctrain, order=chunks": partial(of_job, source="hdf5", path=str(path), order="chunks"),
        "DataLoader, in memory": partial(in_memory, path),
    }
    if storage:
        whole_file = {"rdcc_nbytes": 2 * num_rows * WIDTH * 4, "rdcc_nslots": CHUNK_SLOTS}
        contenders["DataLoader, all chunks cached"] = partial(by_rows, path, **whole_file)
    else:
        contenders["DataLoader"] = partial(by_rows, path)
    return Files(num_rows, path.stat().st_size, contenders)


CASES = {
    "hdf5-contiguous": write,
    "hdf5-chunks": partial(write, chunks=(128, WIDTH)),
    "hdf5-gzip": partial(write, chunks=True, compression="gzip"),  # h5py chooses the chunks
}
