"""Refuses data that a rank would have to hold, and that cannot fit into its memory, before they are read."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.base.formatting import count, size
from hpctrain.data.chunks import is_read_in_chunks
from hpctrain.data.decoded_copy import CopyStorage
from hpctrain.data.sources.categories import Categories
from hpctrain.data.sources.names import shown
from hpctrain.data.sources.source import Source
from hpctrain.errors import MemoryShortage

if TYPE_CHECKING:
    from hpctrain.job.settings import Data

_MOMENT_BYTES = 16  # mean and variance of each position of a sample, as float64


def check_memory(
    settings: Data,
    sources: Sequence[Source],
    dtype: np.dtype,
    num_ranks: int,
    free_bytes: float,
    storage: CopyStorage | None = None,
) -> None:
    """Raise MemoryShortage if a lower bound of what a rank holds is more than `free_bytes`.

    `num_ranks` divide the samples of `sources`, and prepare them as `dtype`. Those of a `storage` share a table.
    """
    first = sources[0]
    width, num_samples = prod(first.input_shape), sum(map(len, sources))
    has = f"but has {size(free_bytes)} of memory"
    if settings.normalize == "standard" and not first.is_tokens and width * _MOMENT_BYTES > free_bytes:
        grid = f" (data.grid={settings.grid})" * (settings.source == "burgers")
        raise MemoryShortage(
            f"{first.name}: a sample has {width:,} numbers{grid}, for whose mean and deviation a rank needs at least "
            f"{size(width * _MOMENT_BYTES)}, {has}: use smaller samples"
        )
    if settings.order == "chunks" and is_read_in_chunks(first):
        return
    if first.random_access and settings.partition in ("auto", "batch", "feature"):
        return  # samples are read when they are needed
    stored = first.read(np.empty(0, np.int64))[0].itemsize
    is_divided = settings.partition != "batch"
    needed = num_samples * width * ((stored + dtype.itemsize) / num_ranks if is_divided else stored)
    if needed <= free_bytes * (storage.num_ranks if storage and not is_divided else 1):
        return
    holder = f"each of {num_ranks:,} ranks" if is_divided and num_ranks > 1 else "a rank"
    table = f"{count(num_samples, 'sample')} of {width:,} numbers, for which {holder} needs at least {size(needed)}"
    by_size = sorted(
        (first.num_categories if isinstance(first, Categories) else {}).items(), key=lambda column: -column[1]
    )
    if 2 * sum(number for _, number in by_size) > width:
        columns = shown([f'"{name}" has {number:,}' for name, number in by_size])
        raise MemoryShortage(
            f"{first.name}: data.categories makes a column of 0 and 1 for each different word, and {columns}. That "
            f'gives {table}, {has}. If "{by_size[0][0]}" identifies samples, remove it from data.categories and list '
            "the inputs in data.features; otherwise merge rare words, or use more ranks and nodes"
        )
    way_out = "save them as .npy or HDF5, which are read when needed, select fewer data.features, or use more nodes"
    if first.random_access:
        way_out = f"with data.partition=batch instead of {settings.partition}, they are read when needed"
    elif not is_divided:
        way_out = f"with data.partition=auto and without training.reproducible ranks divide them; or {way_out}"
    if first.units:
        way_out = f'with data.order="chunks", row groups are read when needed; or {way_out}'
    raise MemoryShortage(f"{first.name} (data.path) does not fit into memory: it has {table}, {has}: {way_out}")
