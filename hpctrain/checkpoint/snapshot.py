"""The first step of a save: a snapshot, the arrays that this rank will write, and their files.

If several ranks have the same array, they divide its rows, and it is written once. A rank with nothing to write has no
file, so a small model is in one file, `model.safetensors`, and a large one in `model-00002-of-00004.safetensors`, ...
A rank divides a large share among several files, because only one thread can compute the SHA-256 of a file.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import chain
from math import prod
from typing import Any, cast

import numpy as np

from hpctrain.arrays.alignment import ALIGNMENT, aligned
from hpctrain.arrays.host_buffer import HostBuffer
from hpctrain.checkpoint.cuts import tensor_name
from hpctrain.checkpoint.tensor_file import GpuValues, Values, is_on_gpu, num_bytes
from hpctrain.comm.communicator import Communicator
from hpctrain.comm.numa import own_cores
from hpctrain.layout.shards import Shard, share_out

Held = tuple[Shard, Values]
"""A part of an array with its values, which are bools, integers, floats or complex numbers."""

SHARE_BYTES = 16 * 2**20
"""Minimum size of the parts into which an array on several ranks is divided: an additional small file costs more than
it saves.
"""
FILE_BYTES = 256 * 2**20
"""Minimum size of the files into which a rank divides its arrays of one kind."""
_MOST_FILES = 8  # of one rank and kind
_COPY_BYTES = 16 * 2**20  # at a time: values that are strided or of 16 bits pass through a temporary array


@dataclass(frozen=True)
class CheckpointSnapshot:
    """Arrays of one rank for a checkpoint. They are views of the training state, unless it is `detached`.

    Attributes:
        files: by the name of each file, its tensors by their names there.
        weights: names of the arrays that must be finite, or the checkpoint is not published.
        held: all arrays of this rank, with those that another one writes.
        resume_bytes: the host memory that this rank needs to load them, beyond what they take there during training.
    """

    files: Mapping[str, Mapping[str, Held]]
    weights: frozenset[str]
    held: Sequence[Held] = ()
    resume_bytes: int = 0

    @property
    def arrays(self) -> list[Values]:
        """The values in all files."""
        return [values for tensors in self.files.values() for _, values in tensors.values()]

    @property
    def num_bytes(self) -> int:
        """The size of the arrays."""
        return sum(map(num_bytes, self.arrays))

    @property
    def buffer_bytes(self) -> int:
        """The size of a buffer for `detached`."""
        return ALIGNMENT + sum(aligned(num_bytes(values)) for values in self.arrays)

    def new_buffer(self) -> HostBuffer:
        """Return one for `detached`. Raises MemoryError or OSError."""
        return HostBuffer(self.buffer_bytes, for_gpu=any(map(is_on_gpu, self.arrays)))

    def detached(self, buffer: HostBuffer | None = None) -> CheckpointSnapshot:
        """A copy of its files in this buffer, or in a new one, which stays the same when training goes on."""
        buffer = buffer or self.new_buffer()
        offset = -buffer.memory.ctypes.data % ALIGNMENT
        files: dict[str, dict[str, Held]] = {file: {} for file in self.files}
        for file, tensors in self.files.items():
            for key, (shard, values) in tensors.items():
                copy = np.ndarray(values.shape, values.dtype, buffer.memory.data, offset)
                for rows in row_pieces(values, _COPY_BYTES):
                    if is_on_gpu(values):
                        buffer.fetch(values.part(rows), copy[rows])
                    else:
                        copy[rows] = values[rows]
                files[file][key] = shard, copy
                offset += aligned(copy.nbytes)
        buffer.wait()
        return replace(self, files=files, held=())

    def of_node(self, rank: int, node: Sequence[int]) -> list[Held]:
        """What `rank` writes if the ranks of its `node` are to keep all that they hold."""
        here = cache(lambda owners: tuple(other for other in node if other in owners))
        return [*_own_share(((replace(shard, owners=here(shard.owners)), values) for shard, values in self.held), rank)]


def take_snapshot(
    comm: Communicator, held: Iterable[Held], weights: Collection[str] = (), names: Sequence[str] | None = None
) -> CheckpointSnapshot:
    """The arrays of this rank, except the parts that another owner writes. Copies nothing. All ranks.

    The first part of a name is a kind of arrays, each with its own files: "model/0.weight" is stored as "0.weight" in
    those of "model". A checkpoint may consist of several snapshots, but all arrays of a kind must be in one.

    `names`: the files of an earlier snapshot, if all ranks still hold the same parts. Then they do not communicate.
    """
    kinds: defaultdict[str, list[Held]] = defaultdict(list)
    held = [*held]
    for shard, values in _own_share(held, comm.rank):
        kinds[shard.name.partition("/")[0]].append((shard, values))
    contents = {kind: _in_files(parts) for kind, parts in kinds.items()}
    if names is None:
        names = _file_names(comm, {kind: len(files) for kind, files in contents.items()})
    files = {}
    for name, parts in zip(names, chain(*contents.values()), strict=True):
        files[name] = {
            tensor_name(shard.name, shard.global_shape, shard.slices): (shard, values) for shard, values in parts
        }
    return CheckpointSnapshot(files, frozenset(weights), held)


def file_threads() -> int:
    """How many files a rank hashes at a time. Even on one core, a thread can hash while another waits for the disk."""
    return max(2, min(len(own_cores()), 2 * _MOST_FILES))


def _in_files(held: Sequence[Held]) -> list[list[Held]]:
    count = _num_shares(held, FILE_BYTES, _MOST_FILES)
    shares = ([*_share(held, count, index)] for index in range(count))
    return [share for share in shares if share]


def _file_names(comm: Communicator, counts: Mapping[str, int]) -> list[str]:
    """Name the files of this rank, given their number for each kind. All ranks."""
    counts_by_rank = comm.gather_objects(counts)
    names = []
    for kind, count in counts.items():
        of_kind = [of_rank.get(kind, 0) for of_rank in counts_by_rank]
        first, total = 1 + sum(of_kind[: comm.rank]), sum(of_kind)
        if total == 1:
            names.append(f"{kind}.safetensors")
        else:
            names += [f"{kind}-{number:05d}-of-{total:05d}.safetensors" for number in range(first, first + count)]
    return names


class _Rows:
    """Implements `GpuValues`: some rows of other `Values`."""

    def __init__(self, values: Values, rows: slice) -> None:
        self._values, self._start = values, rows.start
        self.shape = (rows.stop - rows.start, *values.shape[1:])
        self.dtype = values.dtype
        self.gpu_library = getattr(values, "gpu_library", "")

    def __getitem__(self, index: Any) -> np.ndarray:
        return self._values[self._moved(index)]

    def part(self, index: Any) -> Any:
        return cast(GpuValues, self._values).part(self._moved(index))

    def _moved(self, index: Any) -> Any:
        if isinstance(index, tuple):
            return self._moved(index[0]), *index[1:]
        start, stop, _ = (slice(None) if index is ... else index).indices(self.shape[0])
        return slice(self._start + start, self._start + stop)


def _own_share(held: Iterable[Held], rank: int) -> Iterator[Held]:
    """The parts of these arrays that `rank` writes, so that each row is written by exactly one of its owners."""
    sets: defaultdict[tuple[str, tuple[int, ...]], list[Held]] = defaultdict(list)
    for shard, values in held:
        sets[shard.name.partition("/")[0], shard.owners].append((shard, values))
    for (_, owners), alike in sets.items():
        num_writers = _num_shares(alike, SHARE_BYTES, len(owners))
        if (index := owners.index(rank)) < num_writers:
            yield from _share(alike, num_writers, index)


def _num_shares(held: Sequence[Held], least_bytes: int, most: int) -> int:
    return min(most, max(1, sum(num_bytes(values) for _, values in held) // least_bytes))


def _share(held: Sequence[Held], count: int, index: int) -> Iterator[Held]:
    """Yield one of `count` shares of about equal size."""
    if count == 1:
        yield from held
        return
    sizes = [(values, num_bytes(values)) for _, values in held]
    rows = [(array.shape[0], size // array.shape[0]) if array.shape and size else (1, 1) for array, size in sizes]
    for (shard, values), (number, _), cut in zip(held, rows, share_out(rows, count, index), strict=True):
        if cut == slice(0, number):
            yield shard, values
        elif cut.start < cut.stop:
            first, *others = shard.slices
            own = slice(first.start + cut.start, first.start + cut.stop)
            yield replace(shard, slices=(own, *others)), _Rows(values, cut)


def row_pieces(values: Values, most_bytes: int) -> Iterator[Any]:
    """Yield indices that divide an array into consecutive pieces of at most this size. Longer rows are divided too."""
    if num_bytes(values) <= most_bytes:
        yield ...
        return
    shape, most = values.shape, most_bytes // values.dtype.itemsize
    dim = next(dim for dim in range(len(shape)) if prod(shape[dim + 1 :]) <= most)
    length = most // prod(shape[dim + 1 :])
    for row in np.ndindex(shape[:dim]):
        outer = [slice(place, place + 1) for place in row]
        for start in range(0, shape[dim], length):
            cut = slice(start, start + length)
            yield (*outer, cut) if outer else cut
