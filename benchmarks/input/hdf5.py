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

from benchmarks.input.case import Case, Contender, of_data_loader, of_job

WIDTH = 2048
NUM_ROWS = 43_008  # more than the 256 MiB that a rank prepares in advance
CHUNK_SLOTS = 100_003  # a prime, well above the number of chunks
CHUNK_CACHE_BYTES = 2**40  # holds any file; HDF5 takes the memory only as it reads
BLOCK_ROWS = 64  # are measured at once, so that their float64 form stays in the cache of the processor
FILE_NAME = "data.h5"
MEASURING = "DataLoader, in memory, measuring"


class Rows:
    """A data set for DataLoader. It is given mean and deviation, and holds the labels in memory."""

    def __init__(self, file: Any) -> None:
        self._inputs, self._labels = file["x"], file["label"][:]

    def __len__(self) -> int:
        return len(self._labels)

    def __getitem__(self, row: int) -> tuple[np.ndarray, int]:
        return (self._inputs[row] - 0.1) / 1.1, self._labels[row]


class Batches:
    """The same with all rows in memory. It makes whole batches, and can measure mean and deviation itself."""

    def __init__(self, file: Any, *, measures: bool) -> None:
        self._inputs, self._labels = file["x"][:], file["label"][:]
        self._mean: np.ndarray | float = 0.1
        self._deviation: np.ndarray | float = 1.1
        if measures:
            self._mean, self._deviation = checked_statistics(self._inputs)

    def __len__(self) -> int:
        return len(self._labels)

    def __getitems__(self, rows: list[int]) -> tuple[np.ndarray, np.ndarray]:
        inputs = self._inputs[rows]
        inputs -= self._mean
        inputs /= self._deviation
        return inputs, self._labels[rows]


def checked_statistics(inputs: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Mean and deviation of each column. As in hpctrain, the sums are in float64, and show any value that is bad."""
    sums, squares = np.zeros((2, inputs.shape[1]))
    for first in range(0, len(inputs), BLOCK_ROWS):
        block = inputs[first : first + BLOCK_ROWS].astype(np.float64)
        sums += block.sum(axis=0)
        squares += np.einsum("ij,ij->j", block, block)
    if not np.isfinite(squares).all():
        raise ValueError("the inputs have missing or infinite values")
    mean = sums / len(inputs)
    deviation = np.sqrt(squares / len(inputs) - mean**2)
    return mean.astype(np.float32), deviation.astype(np.float32)


def as_job(folder: Path, **settings: str) -> Iterator[Sized]:
    return of_job(source="hdf5", path=str(folder / FILE_NAME), **settings)


def in_memory(folder: Path, *, measures: bool) -> Iterator[Sized]:
    with h5py.File(folder / FILE_NAME, "r", locking=False) as file:
        yield from of_data_loader(Batches(file, measures=measures), collate_fn=default_convert)


def by_rows(folder: Path, **chunk_cache: int) -> Iterator[Sized]:
    with h5py.File(folder / FILE_NAME, "r", locking=False, **chunk_cache) as file:
        yield from of_data_loader(Rows(file))


def write(folder: Path, num_rows: int, **storage: Any) -> None:
    """All chunks have the same content, so that it is compressed only once."""
    with h5py.File(folder / FILE_NAME, "w") as file:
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


def case(**storage: Any) -> Case:
    """`storage` has the options of h5py's `create_dataset`."""
    contenders: dict[str, Contender] = {
        "hpctrain": as_job,
        "hpctrain, order=chunks": partial(as_job, order="chunks"),
        MEASURING: partial(in_memory, measures=True),
        "DataLoader, in memory": partial(in_memory, measures=False),
    }
    if storage:
        with_whole_file = partial(by_rows, rdcc_nbytes=CHUNK_CACHE_BYTES, rdcc_nslots=CHUNK_SLOTS)
        contenders["DataLoader, all chunks cached"] = with_whole_file
    else:
        contenders["DataLoader"] = by_rows
    return Case(partial(write, **storage), NUM_ROWS, 4 * WIDTH, contenders, agreeing=("hpctrain", MEASURING))


CASES = {
    "hdf5-contiguous": case(),
    "hdf5-chunks": case(chunks=(128, WIDTH)),
    "hdf5-gzip": case(chunks=True, compression="gzip"),  # h5py chooses the chunks
}
