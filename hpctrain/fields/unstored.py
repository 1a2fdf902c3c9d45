"""Finds what the variables of a netCDF file or a Zarr store lack: see `data/sources/unstored.py`."""

from __future__ import annotations

import math
import os
import warnings
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.data.sources.catalog import note_progress
from hpctrain.data.sources.netcdf import RENAMED, Coding
from hpctrain.data.sources.unstored import Unstored, chunk_grid, lack_of_chunks
from hpctrain.fields.classic_netcdf import is_classic

_NO_OFFSET = 2**64 - 1  # in the index of a shard, for a chunk that it does not have


def add_unstored(unstored: Unstored, file: Path, codings: Mapping[str, Coding]) -> None:
    """Look at some variables, by their names. Classic netCDF has no record of what was written."""
    if file.is_dir():
        import zarr

        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # such as for codecs that are not in the specification
            group = zarr.open_group(file, mode="r")
            arrays: dict[str, Any] = {name: group[name] for name in codings if name in group}
        for name, array in arrays.items():
            if array.shape and (lack := lack_of_chunks(_stored_chunks(array, file / name), array.shape, array.chunks)):
                unstored.add_fill(f'{file}: "{name}" {lack}', array.fill_value or 0, codings[name], is_usual=True)
    elif codings and file.is_file() and find_spec("h5py"):
        import h5py

        if h5py.is_hdf5(file):
            # With other options than netCDF's, an HDF5 library that both share would refuse to open it again.
            with h5py.File(file, "r") as opened:
                for name, coding in codings.items():
                    # A coordinate may have its name from data.dimensions.
                    if (dataset := opened.get(RENAMED + name, opened.get(name))) is not None:
                        unstored.add_dataset(dataset, file, coding)
    elif codings and file.is_file() and not is_classic(file):
        unstored.doubts.append("netCDF-4 files are not checked for values that were never stored: install h5py")


def _stored_chunks(array: Any, folder: Path) -> np.ndarray:
    """Which chunks of a Zarr array exist. Without shards, only folders are listed."""
    keys = {*_keys(str(folder), "")}
    grid = chunk_grid(array.shape, array.shards or array.chunks)
    is_stored = np.array([array.metadata.encode_chunk_key(at) in keys for at in np.ndindex(grid)], bool).reshape(grid)
    if not array.shards:
        return is_stored
    per_shard = chunk_grid(array.shards, array.chunks)
    in_shards = np.zeros(np.multiply(is_stored.shape, per_shard), bool)
    for position in np.argwhere(is_stored).tolist():
        note_progress()
        region = tuple(slice(at * side, (at + 1) * side) for at, side in zip(position, per_shard, strict=True))
        in_shards[region] = _in_shard(folder / array.metadata.encode_chunk_key((*position,)), array, per_shard)
    return in_shards[tuple(map(slice, chunk_grid(array.shape, array.chunks)))]


def _keys(folder: str, prefix: str) -> Iterator[str]:
    """The files below a folder. Zarr takes a broken link for an absent chunk."""
    note_progress()
    for entry in os.scandir(folder):
        if entry.is_dir():
            yield from _keys(entry.path, f"{prefix}{entry.name}/")
        elif entry.is_file():
            yield prefix + entry.name


def _in_shard(shard: Path, array: Any, per_shard: tuple[int, ...]) -> np.ndarray | bool:
    """Which chunks a shard has. Its index has an offset and a length for each, and may end with a checksum."""
    settings = array.metadata.codecs[0].to_dict()["configuration"]
    num_bytes, num_checksum_bytes = 16 * math.prod(per_shard), 4 * (len(settings["index_codecs"]) - 1)
    start = shard.stat().st_size - num_bytes - num_checksum_bytes
    if start < 0:
        return False
    offset = start if settings["index_location"] == "end" else 0
    index = np.fromfile(shard, np.uint64, num_bytes // 8, offset=offset)
    return np.asarray(index[::2] != _NO_OFFSET).reshape(per_shard)
