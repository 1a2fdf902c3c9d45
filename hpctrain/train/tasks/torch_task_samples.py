"""A map-style data set of a task, and its loader. Each micro-batch is collated alone, so it may be of any type."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import tee
from operator import itemgetter
from typing import Any, Protocol, Self

import numpy as np

from hpctrain.arrays.nest import map_arrays
from hpctrain.base.notes import warn_caller, warning
from hpctrain.data.batch import Batch
from hpctrain.data.chunks import SampleChunks
from hpctrain.data.lanes import Lanes
from hpctrain.data.loader import BatchPlace, Loader
from hpctrain.data.order import Indices
from hpctrain.data.prefetch import ahead
from hpctrain.data.rounds import Rounds
from hpctrain.data.rows import LazyIndices
from hpctrain.errors import DataError
from hpctrain.layout.blocks import blocks
from hpctrain.run.loading.local_reader import SampleRequest
from hpctrain.run.loading.sample_costs import SampleCosts
from hpctrain.run.loading.torch_reader import SampleReader
from hpctrain.train.forecast.workload import SampleSizes
from hpctrain.train.tasks.token_batches import TokenBatches
from hpctrain.train.tasks.torch_batch_copy import copied
from hpctrain.train.tasks.torch_worker_copies import WorkerCopies

_GLOBALS_NOT_SEEN = warning(
    "workers-miss-globals",
    "a global variable or an attribute of a class has changed that your data set or collate() uses. The workers do not "
    "see that, because they are not forked. Keep the value in an attribute of the data set, or call "
    'multiprocessing.set_start_method("fork") at the top of your script',
)


class FirstSamples(SampleSizes, Protocol):
    """The training data of a task, as far as checks and forecasts read them."""

    @property
    def example(self) -> CollatedBatch:
        """Two samples."""

    def first(self, num_samples: int) -> CollatedBatch:
        """The first samples, which are repeated if there are too few."""


class ChunkKeeper(Protocol):
    """The `chunk_keeper` of a data set that can be read in chunks. It keeps the `num_kept` that were used last."""

    chunks: SampleChunks
    num_kept: int


@dataclass(frozen=True)
class TaskSamples:
    """Implements `Samples`: a data set of which every rank can read every sample.

    Attributes:
        prefetch: the batches that a thread may read ahead.
        in_workers: None without workers.
        examples: the batches of one and of two samples that `first` has read. The user's code gets only copies.
    """

    reader: SampleReader
    length: int
    keeper: ChunkKeeper | None = None
    prefetch: int = 0
    in_workers: WorkerCopies | None = None
    examples: dict[int, TaskBatch] = field(default_factory=dict)
    held: None = None
    sample_shape: tuple[int, ...] = ()  # unknown, like the next: see `SampleSizes`
    num_outputs: int = 0

    def __len__(self) -> int:
        return self.length

    @property
    def chunks(self) -> SampleChunks | None:
        """See `Samples`."""
        return self.keeper.chunks if self.keeper else None

    @property
    def amount(self) -> str:
        """The words before "samples"."""
        return f"{self.length:,}"

    def start_workers_with(self, worker_init_fn: Callable[[int], None]) -> None:
        """Each worker calls it first, as in a DataLoader."""
        self.reader.restart_workers(worker_init_fn=worker_init_fn)

    def batch(
        self, ids: Indices, global_size: int, epoch: int = 0, index: int = 0, indices: Mapping[int, Any] | None = None
    ) -> TaskBatch:
        """Read these samples now, as one micro-batch."""
        (data,) = self.reader.read_here(SampleRequest([ids], epoch, indices)) if len(ids) else (None,)
        return TaskBatch(None, None, ids, global_size, epoch, index, samples=self, collated=data, indices=indices)

    def first(self, num_samples: int) -> TaskBatch:
        """The first samples, which are repeated if there are too few."""
        batch = self.batch(np.arange(num_samples) % self.length, num_samples)
        batch = replace(batch, collated=copied(batch.collated))  # it may be a view of the data, or a reused buffer
        if num_samples <= 2:
            self.examples.setdefault(num_samples, batch)
        return batch

    @property
    def example(self) -> TaskBatch:
        """The first two samples, which are read once; the first one twice, if there is no other."""
        return self.examples.get(2) or self.first(2)


@dataclass(frozen=True, kw_only=True)
class CollatedBatch(Batch):
    """The batch of a task has no `targets`, and its `inputs` are set just before the forward pass.

    Attributes:
        collated: what the methods of the task get as the batch.
    """

    collated: Any = None

    def split(self, parts: int) -> list[Batch]:
        """See `Batch`."""
        return [self.of(cut) for cut in blocks(len(self), parts)]

    def of(self, cut: slice) -> CollatedBatch:
        """Some of its samples."""
        return replace(self, ids=self.ids[cut], collated=map_arrays(self.collated, itemgetter(cut)))


@dataclass(frozen=True, kw_only=True)
class TaskBatch(CollatedBatch):
    """A batch from the task's `collate`, which may be of any type, and so cannot be sliced.

    Attributes:
        parts: if it has been read as several micro-batches, these; nothing is then `collated`.
        indices: see `BatchPlace`.
    """

    samples: TaskSamples
    parts: Sequence[TaskBatch] = ()
    indices: Mapping[int, Any] | None = None

    @property
    def num_parts(self) -> int:
        """See `Batch`."""
        return len(self.parts) or 1

    def split(self, parts: int) -> list[Batch]:
        """Samples are read again for another division than that of the loader."""
        if parts == self.num_parts:
            return [*self.parts] or [self]
        return super().split(parts)

    def of(self, cut: slice) -> TaskBatch:
        """Some of its samples, which are read again."""
        return self.samples.batch(self.ids[cut], self.global_size, self.epoch, self.index, self.indices)

    def placeholder(self, length: int = 2) -> Batch:
        """Real samples: zeros may not be valid ones."""
        if self.is_cut_by_tokens:  # two samples may have too many
            return replace(self.samples.first(1), is_placeholder=True)
        return replace(self.samples.example, is_placeholder=True)


class TaskLoader(Loader):
    """Reads a user's data set in this thread or in workers, because it draws from the generators of its process."""

    def __init__(
        self,
        dataset: TaskSamples,
        *,
        num_micro_batches: int,
        costs: SampleCosts | None = None,
        tokens: TokenBatches | None = None,
        **settings: Any,
    ) -> None:
        """Each batch has so many `parts`, unless `tokens` has a limit."""
        super().__init__(dataset, prefetch=dataset.prefetch, **settings)
        self._samples, self._number = dataset, num_micro_batches
        self._costs = costs
        self._tokens = tokens
        self._pass_key: tuple[int, ...] = ()  # not the epoch of a `BatchPlace`, which is a secret in a private run

    def epoch(self, number: int, start: int = 0, stop: int | None = None) -> Generator[Batch]:
        """The workers of a continued run get other seeds than those of its first steps."""
        dataset = self._samples.reader.dataset
        if len(dataset) != len(self._samples):
            raise DataError(
                f"the length of the training data, a {type(dataset).__name__}, has changed from {len(self._samples):,} "
                f"to {len(dataset):,} samples, but all epochs of a task have equally many steps: return a sampler from "
                "loader_options(), such as a RandomSampler, or use run.loader() in your own loop"
            )
        self._pass_key = number, start
        return super().epoch(number, start, stop)

    def for_training(self) -> Self:
        """It is the loader of the training data. All ranks."""
        return self

    def trial_batch(self, *, keeps_graph: bool) -> TaskBatch:
        """The first samples, as many as this rank has of a full batch. No worker is started."""
        own, global_size = self.full_batch()
        place = BatchPlace(np.arange(own), global_size, 0, 0)
        parts = [self._samples.batch(ids, global_size) for ids in self._parts_of(place)]
        parts = [replace(part, collated=copied(part.collated, keeps_graph=keeps_graph)) for part in parts]
        return TaskBatch(None, None, place.ids, global_size, 0, 0, samples=self._samples, parts=parts)

    def without_samples(self) -> Self:
        """See `Loader`."""
        self._costs = None
        return super().without_samples()

    def _chunk_buffer(self, lanes: Lanes | Rounds, num_slots: int, *, keeps_all: bool) -> None:
        assert self._samples.keeper
        self._samples.keeper.num_kept = len(lanes.bounds) if keeps_all else lanes.most_for(num_slots) + 1

    def _mine(self, order: Indices | LazyIndices, batch: range, share: slice) -> Indices:
        if not self._costs:
            return super()._mine(order, batch, share)
        places = self._costs.places(batch, self._rank, self._num_parts, order)
        return order[batch.start + batch.step * np.array(places, np.int64)]

    def _read_all(self, places: Iterator[BatchPlace]) -> Generator[Batch]:
        if self._samples.in_workers:
            self._renew_workers(self._samples.in_workers)
        batches = self._read_in_turn(places)
        return ahead(batches, self._prefetch) if self.has_thread else batches

    def _renew_workers(self, copies: WorkerCopies) -> None:
        """Start them again if something has changed that they use."""
        reader = self._samples.reader
        would_miss_it = not reader.forks_workers and copies.have_globals_changed()
        if copies.have_changed():
            reader.restart_workers()
            if would_miss_it:
                warn_caller(_GLOBALS_NOT_SEEN)

    def _read_in_turn(self, places: Iterator[BatchPlace]) -> Generator[Batch]:
        asked, current = tee(map(self._unread, places))  # workers read ahead
        requests = (
            SampleRequest([part.ids for part in batch.parts if len(part.ids)], batch.epoch, batch.indices)
            for batch in asked
        )
        with closing(self._samples.reader.read(requests, (*self._pass_key, self._rank))) as results:
            for batch, collated in zip(current, results, strict=True):
                data = iter(collated)
                parts = [part.changed(collated=next(data)) if len(part.ids) else part for part in batch.parts]
                if self._tokens and self._tokens.limit:
                    empty = replace(batch, ids=batch.ids[:0], parts=(), num_tokens=0)
                    parts += [empty] * (self._tokens.agreed_number(len(parts)) - len(parts))
                yield batch.changed(parts=parts)

    def _unread(self, place: BatchPlace) -> TaskBatch:
        """Return a batch with its micro-batches, of which none is collated yet."""
        common = place.global_size, place.epoch, place.index
        whole = TaskBatch(None, None, place.ids, *common, samples=self._samples, indices=place.indices)
        parts = self._parts_of(place)
        lengths = []
        if self._tokens:
            indices = (place.indices[number] if place.indices else number for number in place.ids.tolist())
            lengths = [self._tokens.num_tokens(self._samples.reader.dataset[index]) for index in indices]
            if self._tokens.limit:
                parts = [place.ids[places] for places in self._tokens.cut(lengths)]
                whole = replace(whole, is_cut_by_tokens=True)
        return whole.changed(parts=[whole.changed(ids=ids) for ids in parts], num_tokens=sum(lengths))

    def _parts_of(self, place: BatchPlace) -> list[Indices]:
        return [place.ids[cut] for cut in blocks(len(place.ids), self._number)]
