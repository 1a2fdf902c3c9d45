"""Batches of a data set, epoch by epoch, prepared in the background."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import accumulate, chain, islice, pairwise, repeat
from math import prod
from typing import Any, Protocol, Self, cast

import numpy as np

from hpctrain.data.batch import Batch
from hpctrain.data.chunk_buffer import ChunkBuffer
from hpctrain.data.chunks import SampleChunks
from hpctrain.data.dataset import Dataset
from hpctrain.data.lanes import ChunkOrder, Lanes
from hpctrain.data.order import (
    DrawBatch,
    Indices,
    SampleOrder,
    batch_of,
    epoch_order,
    held_in_order,
    ids_at,
    num_batches,
)
from hpctrain.data.prefetch import ahead
from hpctrain.data.rounds import Rounds
from hpctrain.data.rows import LazyIndices, RowRange
from hpctrain.data.stored_inputs import StoredInputs
from hpctrain.errors import DataError, HpctrainError, StoreUnavailableError
from hpctrain.layout.blocks import block, proportional_blocks

_BATCHES_AT_ONCE = 32  # finding the ids of one batch in lanes takes hundreds of calls, whatever its size
_VALUES_AT_ONCE = 2**16  # small batches that are read together still fit into the cache of a core


@dataclass(frozen=True)
class UnreadBatch(Batch):
    """Zeros in place of samples that could not be read, so that this rank keeps in step until all ranks stop."""

    error: HpctrainError


class Samples(Protocol):
    """What a loader needs to know of a data set, besides how to read it; see `Dataset`."""

    def __len__(self) -> int:
        """Over all ranks."""

    @property
    def held(self) -> Indices | None:
        """Those of this rank, ascending; None: it can read all."""

    @property
    def chunks(self) -> SampleChunks | None:
        """With `data.order="chunks"`, those that are read whole."""


@dataclass(frozen=True)
class BatchPlace:
    """A batch before it is read; see `Batch`. If a sampler chose it, `indices` has the sample for each id.

    `read`, if it is set, takes the place of the data set's.
    """

    ids: Indices
    global_size: int
    epoch: int
    index: int
    indices: Mapping[int, Any] | None = None
    read: Callable[[Indices], tuple[np.ndarray, ...]] | None = None


class Loader:
    """Cuts each epoch into global batches, the same at every world size, and reads this rank's part of each.

    Every rank gets the same number of batches; a rank's part of one may be empty, with inputs (0, *sample_shape).

    Attributes:
        error: with `defer_errors`, why a batch of the latest epoch or evaluation could not be read; else None.
        draw: if it is set, it chooses the samples of each batch of an epoch.
        lanes: of the first epoch, if the data set is read in chunks.
    """

    def __init__(
        self,
        dataset: Samples,
        *,
        batch_size: int,
        rank: int,
        size: int,
        seed: int,
        shuffle: bool,
        prefetch: int,
        num_parts: int = 0,
        drop_last: bool = False,
        defer_errors: bool = False,
        order: SampleOrder = "auto",
        reads_in_turn: Callable[[], bool] = lambda: False,
        reads_together: bool = False,
    ) -> None:
        """Batches of `batch_size` samples over all ranks; `prefetch` of them are prepared in advance (0: none).

        A batch is divided into `num_parts` blocks, of which each rank reads some consecutive ones; 0: one for each
        rank. More blocks need data that every rank can read.

        `defer_errors`: a batch that cannot be read raises nothing; it and all later ones are an `UnreadBatch`.
        `reads_in_turn`: says before each pass whether a thread would only take time from the steps.
        `reads_together`: small batches are read in groups. It needs a `Dataset`.
        """
        if drop_last and len(dataset) < batch_size:
            raise DataError(f"data.drop_last leaves no batch of {batch_size:,} in {len(dataset):,} samples: omit it")
        self.drop_last = drop_last
        self._reads_in_turn, self._reads_together = reads_in_turn, reads_together
        self.error: HpctrainError | None = None
        self.draw: DrawBatch | None = None
        self._order: SampleOrder = order
        self._defer_errors = defer_errors
        self._dataset = dataset
        self.batch_size = batch_size
        self._num_parts = num_parts or size
        self._parts = range(self._num_parts)[block(self._num_parts, size, rank)]
        self._share: Callable[[int], slice] = lambda length: self._even_share(length, self._parts)
        self._rank = rank
        self._seed, self._shuffle = seed, shuffle
        self._prefetch, self.has_thread = prefetch, prefetch > 0
        self._chunks = dataset.chunks
        self._held_order: tuple[int, Indices, Indices] | None = None
        self.lanes = self._lanes_of(self._chunks, 0) if self._chunks else None

    @property
    def batches_per_epoch(self) -> int:
        """Global batches in one pass over the data; the last may be smaller."""
        return num_batches(len(self._dataset), self.batch_size, self.drop_last)

    def full_batch(self) -> tuple[int, int]:
        """The samples that this rank has of a full batch, if it can read any; and those of all ranks."""
        length = min(self.batch_size, len(self._dataset))
        return len(range(length)[self._share(length)]), length

    def evaluation_length(self, batch_size: int) -> int:
        """Number of global batches in `evaluation`."""
        return num_batches(len(self._dataset), batch_size)

    def share_by(self, speeds: Sequence[float]) -> None:
        """Divide the batches of later epochs by the speeds of all ranks, see `proportional_blocks`.

        For data that every rank can read, and without `num_parts`. All ranks, with the same speeds.
        """
        self._share = cache(lambda length: proportional_blocks(length, speeds)[self._rank])

    def without_samples(self) -> Self:
        """From now on this rank's part of each batch is empty."""
        self._share = lambda length: slice(0, 0)
        return self

    def epoch(self, number: int, start: int = 0, stop: int | None = None) -> Generator[Batch]:
        """The batches of epoch `number`, from batch `start` to the one before `stop`: the same as in a whole epoch.

        Close the iterator (or delete it) to stop early; the background thread ends with it.
        """
        self.error = None
        if self._dataset.held is not None and not self.draw:
            return self._read_all(self._held_epoch(self._dataset.held, number, start, stop))
        places = self._epoch(number, start, stop)
        if self._chunks:
            order = ChunkOrder(self._lanes_of(self._chunks, number), self._seed, number)
            places = self._in_lanes(places, order, self.full_batch()[0])
        return self._read_all(places)

    def evaluation(self, batch_size: int) -> Generator[Batch]:
        """Every sample exactly once over all ranks, in global batches of up to `batch_size`: no padding.

        All have epoch 0. Each of this rank's blocks of a batch is a batch of its own. Samples are not shuffled, unless
        they are read in chunks: in the order of the file, all ranks would read the same chunk.
        """
        self.error = None
        if self._dataset.held is not None:
            return self._read_all(self._held_evaluation(self._dataset.held, batch_size))
        places = self._evaluation(batch_size)
        if self._chunks:
            order = ChunkOrder(Lanes(self._chunks.bounds, batch_size, self._chunks.most_kept), 0, 0)
            share = self._even_share(batch_size, self._parts)
            places = self._in_lanes(places, order, share.stop - share.start, keeps_all=self._chunks.is_small)
        return self._read_all(places)

    def _lanes_of(self, chunks: SampleChunks, epoch: int) -> Lanes | Rounds:
        if chunks.in_rounds:
            return Rounds(chunks.bounds, self.batch_size, chunks.num_rounds, self._seed, epoch)
        return Lanes(chunks.bounds, self.batch_size, chunks.most_kept)

    def _in_lanes(
        self, places: Iterator[BatchPlace], order: ChunkOrder, num_slots: int, *, keeps_all: bool = False
    ) -> Iterator[BatchPlace]:
        """The same batches with the samples that the order has at the positions in their `ids`."""
        buffer = self._chunk_buffer(order.lanes, num_slots, keeps_all=keeps_all)
        while group := [*islice(places, _BATCHES_AT_ONCE)]:
            ids, lanes = order.at(np.concatenate([place.ids for place in group]))
            cuts = accumulate((len(place.ids) for place in group), initial=0)
            for place, (start, stop) in zip(group, pairwise(cuts), strict=True):
                read = partial(buffer.read, lanes=lanes[start:stop]) if buffer else None
                yield replace(place, ids=ids[start:stop], read=read)

    def _chunk_buffer(self, lanes: Lanes | Rounds, num_slots: int, *, keeps_all: bool) -> ChunkBuffer | None:
        """None if the data set keeps its chunks itself."""
        dataset = cast(Dataset, self._dataset)
        return ChunkBuffer(dataset.read_and_keep if keeps_all else dataset.read, lanes, num_slots)

    def _order_of(self, epoch: int) -> Indices | LazyIndices:
        if self._shuffle and not self.draw and not self.lanes:
            return epoch_order(len(self._dataset), self._seed, epoch, self._order)
        return RowRange(0, len(self._dataset))

    def _held_epoch(self, held: Indices, number: int, start: int, stop: int | None) -> Iterator[BatchPlace]:
        if self._held_order is None or self._held_order[0] != number:  # evaluations may interrupt an epoch
            ids, positions = held_in_order(self._order_of(number), held)
            ends = np.arange(self.batches_per_epoch + 1) * self.batch_size
            self._held_order = number, ids, positions.searchsorted(ends)
            del positions
        _, ids, cuts = self._held_order
        for index in range(self.batches_per_epoch)[start:stop]:
            batch = batch_of(len(self._dataset), self.batch_size, index)
            yield BatchPlace(ids[cuts[index] : cuts[index + 1]], len(batch), number, index)

    def _held_evaluation(self, held: Indices, batch_size: int) -> Iterator[BatchPlace]:
        """Of n batches, each has every n-th sample. Neighbours are on the same rank, and all ranks need work."""
        count = self.evaluation_length(batch_size)
        ids = held[np.argsort(held % count, kind="stable")]
        cuts = (ids % count).searchsorted(np.arange(count + 1))
        for index in range(count):
            yield BatchPlace(ids[cuts[index] : cuts[index + 1]], len(range(index, len(self._dataset), count)), 0, index)

    def _epoch(self, number: int, start: int, stop: int | None) -> Iterator[BatchPlace]:
        length, share, order = len(self._dataset), cache(self._share), self._order_of(number)
        for index in range(self.batches_per_epoch)[start:stop]:
            key = number
            if self.draw:
                order, key = self.draw(number, index)
            batch = range(len(order)) if self.draw else batch_of(length, self.batch_size, index)
            yield BatchPlace(self._mine(order, batch, share(len(batch))), len(batch), key, index)

    def _evaluation(self, batch_size: int) -> Iterator[BatchPlace]:
        length = len(self._dataset)
        for index in range(self.evaluation_length(batch_size)):
            batch = batch_of(length, batch_size, index)
            for part in self._parts[: max(1, len(batch) - self._parts.start)]:  # the others have no sample
                share = self._even_share(len(batch), range(part, part + 1))
                yield BatchPlace(self._mine(RowRange(0, length), batch, share), len(batch), 0, index)

    def _mine(self, order: Indices | LazyIndices, batch: range, share: slice) -> Indices:
        """This rank's samples at these positions of an order: those that it holds, or its `share` if it reads any."""
        held = self._dataset.held
        if held is None:
            return ids_at(order, batch[share])
        if not len(held):
            return held
        ids = ids_at(order, batch)  # those of `draw`, which ascend
        ids = ids[slice(*ids.searchsorted([held[0], held[-1] + 1]))]
        return np.asarray(ids[held.take(held.searchsorted(ids), mode="clip") == ids])

    def _even_share(self, length: int, parts: range) -> slice:
        """Some consecutive parts of a batch that is divided into equal ones."""
        cuts = [block(length, self._num_parts, part) for part in (*parts[:1], *parts[-1:])]
        return slice(cuts[0].start, cuts[-1].stop) if cuts else slice(0, 0)

    def _read_all(self, places: Iterator[BatchPlace]) -> Generator[Batch]:
        depth = 0 if self._reads_in_turn() else self._prefetch
        if self._reads_together and not (self._defer_errors or self.draw):  # retries and draws belong to one step
            return _flattened(ahead(self._read_in_groups(places), depth))
        return ahead(map(self._read, places), depth)

    def _read_in_groups(self, places: Iterator[BatchPlace]) -> Iterator[list[Batch]]:
        """Each time that a thread hands something over, it takes the interpreter from a step, for longer than a small
        model computes.
        """
        dataset = cast(Dataset, self._dataset)
        num_values = self.full_batch()[0] * (prod(dataset.sample_shape) + dataset.num_outputs)
        length = min(max(_VALUES_AT_ONCE // max(num_values, 1), 1), _BATCHES_AT_ONCE)
        lengths = chain([1], repeat(length))  # large data get memory for prepared samples only after the first step
        while group := [*islice(places, next(lengths))]:
            batches: list[Batch] = []
            if len(group) > 1 and not group[0].read:
                with suppress(Exception):  # the steps before the damaged sample are still made
                    batches = self._read_at_once(dataset, group)
            try:
                for place in group[len(batches) :]:
                    batches.append(self._read(place))
            except Exception:
                yield batches
                raise
            yield batches

    def _read_at_once(self, dataset: Dataset, places: Sequence[BatchPlace]) -> list[Batch]:
        # The address of the inputs may change the rounding of a product. Engines for torch and GPUs align them.
        needs_copies = dataset.allocate is np.empty and not dataset.left_to_device
        read = self._read(replace(places[0], ids=np.concatenate([place.ids for place in places])))
        batches, start = [], 0
        for place in places:
            cut = slice(start, start + len(place.ids))
            inputs = read.inputs[cut].copy("K") if needs_copies else read.inputs[cut]
            batches.append(Batch(inputs, read.targets[cut], place.ids, place.global_size, place.epoch, place.index))
            start = cut.stop
        return batches

    def _read(self, place: BatchPlace) -> Batch:
        dataset, ids, where = cast(Dataset, self._dataset), place.ids, (place.global_size, place.epoch, place.index)

        def batch_of_samples(read: Callable[[Indices], tuple[np.ndarray, ...]], ids: Indices) -> Batch:
            inputs, targets = read(ids)
            transform = getattr(dataset, "left_to_device", None)  # any object with `read` may be the data set
            return Batch(StoredInputs(inputs, transform) if transform else inputs, targets, ids, *where)

        if self.error is None:
            try:
                return batch_of_samples(place.read or dataset.read, ids)
            except (DataError, StoreUnavailableError) as error:
                if not self._defer_errors:
                    raise
                self.error = error
        zeros = batch_of_samples(dataset.read, ids[:0]).placeholder(len(ids))
        return UnreadBatch(zeros.inputs, zeros.targets, ids, *where, self.error)


def _flattened(groups: Generator[list[Batch]]) -> Generator[Batch]:
    with closing(groups):
        for group in groups:
            yield from group
