"""Cuts: how the arrays of a checkpoint are divided among its files. Arrays that are divided alike share one cut.

    "arrays": {"model/0.weight": 0, "optimizer/0.weight/exp_avg": 0}
    "cuts":   [{"dtype": "float32", "shape": [8, 5], "parts": [[0, 0, 4, 0, 5], [1, 4, 8, 0, 5]]}]

A part is the number of its file among the sorted files of the array's kind, then its start and stop in each dim.
"""

from __future__ import annotations

import json
import re
import zlib
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpctrain.checkpoint.tensor_file import check_array
from hpctrain.errors import CheckpointError
from hpctrain.layout.shards import Shard, Slices, whole
from hpctrain.migrations.manifest import migrated

_NUMBER = re.compile(r"(-\d+-of-\d+)?\.safetensors$")  # the part of a file name after the kind of its arrays


class FilePart(NamedTuple):
    """A part of an array: its position in the array, and the number of its file among those of the kind."""

    slices: Slices
    file: int

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of the part."""
        return tuple(cut.stop - cut.start for cut in self.slices)


class StoredArray:
    """An array of a checkpoint, or several with the same cut: the name of its dtype in NumPy, its shape, its parts."""

    def __init__(self, dtype: str, shape: Sequence[int], parts: Sequence[Sequence[int]] = ()) -> None:
        """Takes a cut. Raises TypeError, ValueError or OverflowError if it is not valid."""
        check_array(dtype, shape)
        self.dtype, self.shape = dtype, tuple(shape)
        self._table = np.array(parts, np.int64).reshape(len(parts), 1 + 2 * len(shape))
        starts, stops = self._table[:, 1::2], self._table[:, 2::2]
        if (self._table < 0).any() or (starts > stops).any() or (stops > self.shape).any():
            raise ValueError("a part lies outside its array")
        self.num_files = int(self._table[:, 0].max(initial=-1)) + 1
        # All ranks of a sharded optimizer write its step counters. The last copy is read, so other files stay closed.
        self._distinct = self._table[sorted({tuple(part[1:]): row for row, part in enumerate(parts)}.values())]
        self.num_stored = int((self._distinct[:, 2::2] - self._distinct[:, 1::2]).prod(axis=1).sum())

    @property
    def num_bytes(self) -> int:
        """Size of the whole array."""
        return prod(self.shape) * np.dtype(self.dtype).itemsize

    @cached_property
    def parts(self) -> list[FilePart]:
        """All that were written."""
        return _file_parts(self._table)

    def parts_in(self, file: int) -> list[FilePart]:
        """Those in one file."""
        return _file_parts(self._table[self._table[:, 0] == file])

    def parts_for(self, box: Slices) -> list[FilePart]:
        """Those that must be read for a box of the array."""
        table, starts, stops = self._distinct, [cut.start for cut in box], [cut.stop for cut in box]
        return _file_parts(table[((table[:, 1::2] < stops) & (table[:, 2::2] > starts)).all(axis=1)])


def covers(boxes: Sequence[Slices], wanted: Slices) -> bool:
    """Whether boxes inside `wanted` leave no gap. They may overlap, so their sizes do not tell."""
    if wanted in boxes:
        return True
    dims = zip(wanted, *boxes, strict=True)
    edges = [sorted({edge for cut in cuts for edge in (cut.start, cut.stop)}) for cuts in dims]
    cells = np.zeros([len(dim) - 1 for dim in edges], bool)
    for box in boxes:
        spans = zip(edges, box, strict=True)
        cells[tuple(slice(bisect_left(dim, cut.start), bisect_left(dim, cut.stop)) for dim, cut in spans)] = True
    return bool(cells.all())


def tensor_name(array: str, shape: Sequence[int], box: Slices) -> str:
    """The name of a part in its file: "0.weight[0:4, 0:5]" for "model/0.weight"; without a box if it is whole."""
    name = array.partition("/")[2]
    return name if box == whole(shape) else f"{name}[{', '.join(f'{cut.start}:{cut.stop}' for cut in box)}]"


def kind_of(file: str) -> str:
    """The first part of the names of the arrays in a file."""
    return _NUMBER.sub("", file)


def files_by_kind(files: Iterable[str]) -> dict[str, list[str]]:
    """The files that contain arrays, in the order in which parts count them."""
    kinds = defaultdict(list)
    for file in sorted(filter(_NUMBER.search, files)):
        kinds[kind_of(file)].append(file)
    return dict(kinds)


def describe_file(tensors: Iterable[tuple[Shard, str]]) -> bytes:
    """The parts in one file, each given with its dtype, for `merge`. Compressed, because one rank receives all."""
    boxes = defaultdict(list)
    for shard, dtype in tensors:
        edges = tuple(edge for cut in shard.slices for edge in (cut.start, cut.stop))
        boxes[shard.name, dtype, shard.global_shape].append(edges)
    shares: dict[tuple[Any, ...], int] = {}
    arrays = {name: shares.setdefault((dtype, shape, *own), len(shares)) for (name, dtype, shape), own in boxes.items()}
    return zlib.compress(json.dumps([arrays, [*shares]]).encode())


def merge(described: Mapping[str, bytes]) -> dict[str, Any]:
    """The "arrays" and "cuts" of a manifest, from `describe_file` of each file.

    Raises CheckpointError if files disagree on the dtype or shape of an array.
    """
    shares: dict[tuple[Any, ...], int] = {}  # a share: all that one file has of an array
    shares_of = defaultdict(list)
    for files in files_by_kind(described).values():
        for number, file in enumerate(files):
            names, own = json.loads(zlib.decompress(described[file]))
            known = [shares.setdefault((number, dtype, *map(tuple, lists)), len(shares)) for dtype, *lists in own]
            for name, index in names.items():
                shares_of[name].append(known[index])
    numbers: dict[tuple[int, ...], int] = {}
    arrays, listed = {}, [*shares]
    cuts: list[dict[str, Any]] = []
    for name, indices in shares_of.items():
        arrays[name] = numbers.setdefault(tuple(indices), len(cuts))
        if len(numbers) > len(cuts):
            cuts.append(_cut(name, [listed[index] for index in indices]))
    return {"arrays": arrays, "cuts": cuts}


def stored_arrays(manifest: Mapping[str, Any]) -> dict[str, StoredArray]:
    """All arrays by name. A manifest that is not valid raises the errors of Python's containers and numbers."""
    for file in manifest["files"].values():
        for tensor in file.get("tensors", {}).values():
            check_array(tensor["dtype"], tensor["shape"])
    manifest = migrated(manifest, files_by_kind(manifest["files"]))
    stored = {number: StoredArray(**cut) for number, cut in enumerate(manifest["cuts"])}
    return {name: stored[number] for name, number in manifest["arrays"].items()}


def _cut(name: str, shares: Sequence[tuple[Any, ...]]) -> dict[str, Any]:
    (dtype, shape), *others = dict.fromkeys(share[1:3] for share in shares)
    if others:
        raise CheckpointError(f"{name} is {dtype} {shape} on one rank, but {others[0][0]} {others[0][1]} on another")
    parts = [[file, *box] for file, _, _, *boxes in shares for box in boxes]
    return {"dtype": dtype, "shape": [*shape], "parts": parts}


def _file_parts(table: np.ndarray) -> list[FilePart]:
    return [FilePart(tuple(map(slice, row[1::2], row[2::2])), row[0]) for row in table.tolist()]
