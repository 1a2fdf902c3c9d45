"""Where the batches of a script's loader come from: each replica gets its part of every global batch."""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from hpctrain.data.order import SampleOrder, batch_of, epoch_order, ids_at, num_batches
from hpctrain.data.rows import RowRange
from hpctrain.errors import DataError
from hpctrain.run.loading.local_reader import SampleRequest
from hpctrain.run.loading.sample_costs import SampleCosts

if TYPE_CHECKING:
    from hpctrain.collectives.group import Group


@dataclass(frozen=True)
class Replica:
    """Which part of each global batch this rank gets: the samples `number::count`; none if `number >= count`."""

    number: int
    count: int

    def part(self, samples: Any) -> Any:
        """Of a sequence."""
        return samples[self.number :: self.count] if self.number < self.count else samples[:0]


@dataclass(slots=True)
class LoadedBatch:
    """This rank's part of a global batch.

    Attributes:
        data: the result of the collate function. Without samples of its own, it has one of another rank: a filler.
        num_samples: without the filler.
        global_size: of the global batch.
        is_last: whether it is known to be the last one of the pass.
        state: what `BatchSource.batches` needs to continue after it, besides the position; see `state_tree`.
            It may be a function that returns this, which `of_all_replicas` calls.
        places: of its samples in the global batch; None if the replicas take samples in turn.
        checksum: of the indices that a sampler has given in this pass, which all ranks must agree on; else 0.
        may_be_empty: whether `data` has no rows in place of a filler, as with a table.
    """

    data: Any
    num_samples: int
    global_size: int
    is_last: bool
    state: Any = None
    places: Sequence[int] | None = None
    checksum: int = 0
    may_be_empty: bool = False

    @property
    def is_filler(self) -> bool:
        """Whether `data` has only a sample of another rank."""
        return not (self.num_samples or self.may_be_empty)

    @property
    def num_rows(self) -> int:
        """The number of samples in `data`, with a filler."""
        return 1 if self.is_filler else self.num_samples


class BatchReader(Protocol):
    """Makes batches of a map-style data set. `LocalReader` describes the members."""

    dataset: Any
    needs_filler: bool

    def read(self, requests: Iterable[SampleRequest], worker_key: Sequence[int] = ()) -> Generator[list[Any]]: ...


class BatchSource(Protocol):
    """A data set that is cut into global batches."""

    @property
    def description(self) -> str:
        """All that positions in it depend on, e.g. "1,000 samples in shuffled batches of 64"."""

    @property
    def length(self) -> int | None:
        """The number of global batches in a pass, if it is known."""

    def batches(self, epoch: int, replica: Replica, start: int, state: Any) -> Generator[LoadedBatch]:
        """Those of a pass from number `start` on, equally many on all ranks; `state` is that of the one before."""


def of_all_replicas(world: Group, state: Any) -> Any:
    """The state of a batch for a checkpoint: that of a divided stream has the places of all replicas. All ranks."""
    if callable(state):
        return state()
    if state is None or "readers" not in state or state["readers"][0] == 1:
        return state
    places = {number: own for some in world.comm.gather_objects(state["places"]) for number, own in some.items()}
    return {**state, "places": places}


def other_batches_error(sampler: str) -> DataError:
    """Return the error that all ranks raise if their samplers disagree."""
    error = DataError(
        f"{sampler} gives the ranks different batches, but each must draw the batches of one process, of which it "
        "keeps its part: give it the same data, indices, weights and seed on all ranks, and do not divide by rank"
    )
    error.is_everywhere = True
    return error


@dataclass(frozen=True)
class IndexedSource:
    """Implements `BatchSource` for a map-style data set. `num_samples` is its first length, which names its passes."""

    reader: BatchReader
    num_samples: int
    batch_size: int
    seed: int
    shuffle: bool
    drop_last: bool
    order: SampleOrder = "auto"
    costs: SampleCosts | None = None

    @property
    def description(self) -> str:
        """See `BatchSource`."""
        batches = f"{'shuffled ' * self.shuffle}{'full ' * self.drop_last}batches"
        return f"{self.num_samples:,} samples in {batches} of {self.batch_size:,}"

    @property
    def length(self) -> int:
        """See `BatchSource`."""
        return num_batches(len(self.reader.dataset), self.batch_size, self.drop_last)

    def batches(self, epoch: int, replica: Replica, start: int, state: Any) -> Generator[LoadedBatch]:
        """As with a DataLoader, a pass has the samples that exist when it begins. Raises DataError."""
        length = present = len(self.reader.dataset)
        if start:
            length = state["samples"] if state else self.num_samples
        if present < length:
            raise DataError(
                f"the checkpoint is in a pass over {length:,} samples, but the data set has only {present:,}: pass a "
                "data set whose length changes to run.track(), or build it again before the pass"
            )
        change = length - self.num_samples  # as the checksum, so that ranks compare it
        state = {"samples": length} if change else None
        numbers = range(start, num_batches(length, self.batch_size, self.drop_last))
        order = epoch_order(length, self.seed, epoch, self.order) if self.shuffle else RowRange(0, length)
        num_fillers = 1 if self.reader.needs_filler else 0

        waiting: deque[tuple[int, int, list[int] | None]] = deque()  # the sizes of requests, which workers read ahead

        def requests() -> Iterator[SampleRequest]:
            for number in numbers:
                batch = batch_of(length, self.batch_size, number)
                if self.costs:
                    places = self.costs.places(batch, replica.number, replica.count, order)
                    ids = order[batch.start + np.array(places or [0] * num_fillers, np.int64)]
                    waiting.append((len(places), len(batch), places))
                else:
                    own = replica.part(batch)
                    ids = ids_at(order, own or batch[:num_fillers])
                    waiting.append((len(own), len(batch), None))
                yield SampleRequest([ids], epoch)

        results = self.reader.read(requests(), (epoch, start, replica.number))
        for number, (data,) in zip(numbers, results, strict=True):
            num_own, global_size, places = waiting.popleft()
            yield LoadedBatch(data, num_own, global_size, number == numbers[-1], state, places, change, not num_fillers)
