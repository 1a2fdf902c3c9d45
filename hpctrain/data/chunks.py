"""Divides a source into the chunks of `data.order="chunks"`, and notes when that order would help, or falls short.

Chunks depend on the files and the settings, never on the ranks or the machine. Stored runs depend on the constants.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from math import ceil, prod
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.base.formatting import count, size
from hpctrain.base.notes import warning
from hpctrain.data.order import Indices
from hpctrain.data.rows import Rows
from hpctrain.data.sources.source import Source, bounds_of

if TYPE_CHECKING:
    from hpctrain.job.settings import Data

_NUMBER_BYTES = 4  # also for float64, so that the order does not depend on the dtype
_WANTED_BYTES = 2**20  # for smaller chunks, the calls cost more than the bytes
_WANTED_IN_BUFFER, _WANTED_IN_DATA, _MOST_IN_DATA = 1024, 256, 2**20
_WANTED_IN_ROUND, _FEWEST_ROWS = 4096, 16  # several chunks for each of 1,000 classes, unless they get tiny
_FEWEST_IN_BUFFER = 8
_NOTED_IN_BUFFER = 32
_MINOR_ARRAY = 4  # the chunks of an array that is so many times narrower than the widest one are not followed
_NOTED_READS = 4
_NOTED_CROWDING = 1.2  # at 1.24, an MLP loses 4 points of accuracy on 1,000 classes


@dataclass(frozen=True)
class SampleChunks:
    """The chunks of a data set.

    Attributes:
        bounds: chunk k has the samples `bounds[k]` to `bounds[k + 1]`; none is empty.
        most_kept: how many fit into the buffer.
        stored_bytes: of the largest one in the buffer, if it were not cut.
        num_pieces: into which that one is cut. Each piece may need all of it to be decoded.
        capacity: of the buffer, in samples.
        sample_bytes: in the buffer, with float32.
        in_rounds: the setting data.chunk_order.
        crowding: see `crowding_of_classes`; None if it is unknown.
    """

    bounds: Indices
    most_kept: int
    stored_bytes: int
    num_pieces: int
    capacity: int
    sample_bytes: int
    in_rounds: bool
    crowding: float | None = None

    @classmethod
    def of(cls, source: Source, settings: Data) -> SampleChunks:
        """Those of all rows of a source."""
        sample_size = sum(prod(array.shape[1:]) for array in source.read(np.empty(0, np.int64)))
        return cls.starting_at(partial(_stored_starts, source.as_stored()), len(source), sample_size, settings)

    @classmethod
    def starting_at(
        cls,
        stored_starts: Callable[[int], Indices],
        length: int,
        sample_size: int,
        settings: Data,
        wanted_height: int = 1,
    ) -> SampleChunks:
        """Those of `length` rows with `sample_size` numbers each.

        `stored_starts` returns the first row of each stored chunk, and may join those below the height that it gets.
        `wanted_height`: that of a chunk, as far as the buffer and the data still hold enough chunks to mix them.
        """
        sample_bytes = _NUMBER_BYTES * max(sample_size, 1)
        capacity = max(settings.shuffle_bytes // sample_bytes, 1)
        in_rounds = settings.chunk_order == "rounds"
        height = min(_WANTED_BYTES // sample_bytes, capacity // _WANTED_IN_BUFFER, length // _WANTED_IN_DATA)
        if in_rounds and length > capacity:
            height = min(height, max(capacity // _WANTED_IN_ROUND, _FEWEST_ROWS))
        wanted_height = min(wanted_height, min(capacity, length) // _NOTED_IN_BUFFER)
        height = max(height, wanted_height, length // _MOST_IN_DATA, 1)
        starts = merged(stored_starts(height), height)
        lengths = np.diff([*starts, length])
        tallest = int(lengths.max())

        # Large chunks are cut even if all would fit: every rank that takes a sample of one holds all of it.
        pieces = -(-lengths // max(capacity // _FEWEST_IN_BUFFER, 1))
        numbers = np.arange(pieces.sum()) - np.repeat(pieces.cumsum() - pieces, pieces)
        starts = np.repeat(starts, pieces) + np.repeat(lengths, pieces) * numbers // np.repeat(pieces, pieces)
        bounds = np.append(starts, length)
        most_kept = capacity // int(np.diff(bounds).max())
        return cls(bounds, most_kept, tallest * sample_bytes, int(pieces.max()), capacity, sample_bytes, in_rounds)

    def at(self, rows: Rows) -> SampleChunks:
        """Those of the data set whose sample k is in row `rows[k]`."""
        return replace(self, bounds=np.unique(rows.searchsorted(self.bounds)))

    @property
    def num_rounds(self) -> int:
        """The fewest of which each fits into the buffer."""
        return -(-(len(self.bounds) - 1) // self.most_kept)

    @property
    def is_small(self) -> bool:
        """Whether all samples take at most a quarter of the buffer."""
        return 4 * int(self.bounds[-1]) <= self.capacity

    def notes(self, num_readers: int, needs_alike_ranks: str = "") -> list[str]:
        """Notes if too few chunks are in use at a time to mix well, or to give each of the readers its own.

        `needs_alike_ranks`: what in the job learns less if the readers see different classes.
        """
        notes: list[str] = []
        num_chunks = len(self.bounds) - 1
        if self.crowding and self.crowding > _NOTED_CROWDING:
            enough = min(ceil(2 * self.crowding * num_chunks / self.num_rounds), num_chunks)
            notes.append(
                warning(
                    "samples-poorly-mixed",
                    f"the samples are sorted by class, and mixed poorly: data.shuffle_bytes holds {self.most_kept:,} "
                    f"of {num_chunks:,} chunks, so training sees about {1 / self.crowding:.0%} of the classes at a "
                    "time, and forgets the others. Store the samples in a random order, or set at least "
                    f"data.shuffle_bytes={ceil(enough / self.most_kept) * self.capacity * self.sample_bytes}",
                )
            )
        reads = self.num_pieces * -(-num_readers // min(self.most_kept, num_chunks))
        problems = []
        mixes_few = self.crowding is None and self.most_kept < min(_NOTED_IN_BUFFER, num_chunks)
        if mixes_few:
            problems.append("sorted data would be mixed poorly")
        of_reader = -(-min(self.most_kept, num_chunks) // num_readers)
        if needs_alike_ranks and num_readers > 1 and of_reader < _NOTED_IN_BUFFER:
            mixes_few = True
            problems.append(
                f"each rank computes only {count(of_reader, 'chunk')} at a time, with which {needs_alike_ranks} learns "
                "much less if the data are sorted"
            )
        if reads > _NOTED_READS:
            problems.append(f"an epoch reads the files up to {reads:,} times")
        if not problems:
            return notes
        cause, advice = f"the data have only {count(num_chunks, 'chunk')}", "write smaller chunks"
        if self.most_kept < num_chunks or self.num_pieces > 1:
            cause = f"data.shuffle_bytes holds only {self.most_kept:,} chunks or pieces of chunks"
            advice = f"raise the setting, or {advice}"
        text = f"{cause}, so {' and '.join(problems)}. A stored chunk takes {size(self.stored_bytes)}: {advice}"
        return [*notes, warning("few-chunks-mixed", text) if mixes_few else text]


def is_read_in_chunks(source: Source) -> bool:
    """Whether a source can be. A model may be evaluated on another format than it was trained on."""
    stored = source.as_stored()
    return bool(stored.units or stored.layouts())


def merged(starts: Indices, height: int) -> Indices:
    """The first rows of chunks, without those that join a small neighbour to make about this height."""
    return starts[np.unique(starts // height, return_index=True)[1]]


def notes_on_rereading(source: Source) -> list[str]:
    """A note if reading random samples from the files takes several times their bytes."""
    layouts = source.as_stored().layouts()
    used = sum(layout.row_bytes for layout in layouts)
    read = sum(layout.least_read for layout in layouts)
    if not used or read <= _NOTED_READS * used:
        return []
    return [
        f"{source.name}: in a random order, each epoch reads up to {read / used:,.0f} times the bytes of the samples, "
        'because the file is read in larger pieces. data.order="chunks" reads them once'
    ]


def _stored_starts(source: Source, least_height: int) -> Indices:
    """The first row of each stored chunk; of arrays, only of so many that chunks have at least this height."""
    if source.units:
        starts = np.unique(bounds_of([*source.units]))
        return starts[:-1]
    layouts = source.layouts()
    widest = max(layout.row_bytes for layout in layouts)
    major = [layout for layout in layouts if layout.row_bytes * _MINOR_ARRAY >= widest]
    tallest = max(major, key=lambda layout: layout.height)
    height = -(-least_height // tallest.height) * tallest.height
    files = pairwise([*tallest.file_starts, len(source)])
    return np.concatenate([np.arange(start, stop, height) for start, stop in files])
