"""The share of a rank in a source: the rows that it checks, and how it reads them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Literal

import numpy as np

from hpctrain.base.worker_threads import NO_WORKERS, WorkerThreads
from hpctrain.data.chunks import SampleChunks, merged
from hpctrain.data.order import Indices, SampleOrder
from hpctrain.data.partition import by_hash, by_random, by_range, by_units, unit_bounds
from hpctrain.data.rows import RowRange, Rows, RowsAt, chunks_of, positions_in
from hpctrain.data.sources.source import Source
from hpctrain.data.targets import as_labels
from hpctrain.layout.rank_group import RankGroup

Partition = Literal["batch", "range", "random", "hash"]
LoadRows = Callable[["Share", Rows], tuple[np.ndarray, np.ndarray]]
"""Like `read_rows`."""
CHUNK_BYTES = 16 * 2**20
"""Size of the pieces, as float64, in which data are read for statistics."""
UNEVEN = 1.25
"""Units that would give a rank more than this multiple of an equal share are divided, because one slow rank slows all.
"""


@dataclass(frozen=True)
class Share:
    """A rank's part of a source. The `rows` of all ranks are disjoint and complete.

    Attributes:
        source: the source that is divided.
        rows: those that only this rank checks.
        is_held: whether each sample is held and computed by only one rank; else any rank can read any row.
        loaded: rows, inputs and targets in the node's memory, until they are prepared; None: they are in the source.
        of_classes: integer targets are labels even if they are stored as real numbers.
        whole_chunks: those of the source, with `data.order="chunks"`.
        target_mask: the flat points that a sample's target may lack.
        workers: those of `data.workers`.
        dealt_among: the ranks that exchange their samples before they hold them, see `deal.py`. None: they do not.
    """

    source: Source
    rows: Rows
    is_held: bool
    loaded: tuple[Rows, np.ndarray, np.ndarray] | None = None
    of_classes: bool = False
    whole_chunks: SampleChunks | None = None
    target_mask: np.ndarray | None = None
    workers: WorkerThreads = NO_WORKERS
    dealt_among: RankGroup | None = None

    @classmethod
    def of(
        cls, source: Source, partition: Partition, rank: int, size: int, seed: int, order: SampleOrder = "auto"
    ) -> Share:
        """This rank's part. Nothing is read yet."""
        if partition == "batch":
            return cls(source, by_range(len(source), size, rank), False)
        return cls(source, _held(source, partition, rank, size, seed, order), True)

    @classmethod
    def in_chunks(cls, source: Source, rank: int, size: int, chunks: SampleChunks) -> Share:
        """This rank's part of a source that stays in its files."""
        rows = _held(source, "range", rank, size, 0, "chunks")
        return cls(source, rows, False, None, whole_chunks=chunks)

    def with_loaded(self, load: LoadRows) -> Share:
        """Reads the rows into memory if they are held, or if they cannot be read individually."""
        if self.whole_chunks or (self.source.random_access and not self.is_held):
            return self
        rows = self.rows if self.is_held else RowRange(0, len(self.source))
        return replace(self, loaded=(rows, *load(self, rows)))

    def own(self, rows: Rows) -> Rows:
        """Those of some rows that this rank checks."""
        return RowsAt(rows, positions_in(rows, self.rows))

    def read(self, rows: Indices) -> tuple[np.ndarray, np.ndarray]:
        """Raw inputs and targets, as returned by `Source.read`, of rows that this rank can read."""
        if self.loaded is None and (self.source.random_access or (rows[1:] > rows[:-1]).all()):
            inputs, targets = self.source.read(rows)
        elif self.loaded is None:
            ascending, places = np.unique(rows, return_inverse=True)
            inputs, targets = (array[places] for array in self.source.read(ascending))
        else:
            places = self.loaded[0].searchsorted(rows)
            inputs, targets = self.loaded[1].take(places, axis=0), self.loaded[2][places]
        return inputs, as_labels(targets) if self.of_classes else targets

    def read_targets(self, rows: Indices) -> np.ndarray:
        """Only the raw targets."""
        if self.loaded is None:
            targets = self.source.read_targets(rows)
        else:
            targets = self.loaded[2][self.loaded[0].searchsorted(rows)]
        return as_labels(targets) if self.of_classes else targets

    @property
    def chunk_length(self) -> int:
        """The number of rows in each of `chunks`."""
        sample_bytes = 8 * max(int(np.prod(self.source.input_shape)), 1)
        return max(CHUNK_BYTES // sample_bytes, 1)

    def chunks(self, rows: Rows) -> Iterator[Indices]:
        """The rows in pieces of bounded size."""
        if self.whole_chunks and self.source.random_access:  # each piece of a chunk would decode all of it
            cuts = np.unique(rows.searchsorted(merged(self.whole_chunks.bounds[:-1], self.chunk_length)))
            return (rows[start:stop] for start, stop in pairwise([*cuts.tolist(), len(rows)]) if start < stop)
        return chunks_of(rows, self.chunk_length)


def _held(source: Source, partition: Partition, rank: int, size: int, seed: int, order: SampleOrder) -> Rows:
    length = len(source)
    if partition == "random":
        return by_random(length, size, rank, seed, order)
    if partition == "hash":
        return by_hash(length, size, rank, seed, order)
    if source.units and np.diff(unit_bounds(source.units, size)).max() * size <= UNEVEN * length:
        return by_units(source.units, size, rank)
    return by_range(length, size, rank)


def read_rows(share: Share, rows: Rows) -> tuple[np.ndarray, np.ndarray]:
    """Raw inputs and targets, in the memory of this process."""
    source = share.source
    if not source.decoded_when_read:
        inputs, targets = source.read(rows[:])
        return np.ascontiguousarray(inputs), targets
    inputs, targets = (np.empty((len(rows), *empty.shape[1:]), empty.dtype) for empty in source.read(rows[:0]))

    def decode(part: slice) -> None:
        inputs[part], targets[part] = source.read(rows[part])

    length = share.chunk_length
    list(share.workers.map(decode, (slice(start, start + length) for start in range(0, len(rows), length))))
    return inputs, targets
