"""One reader of an IterableDataset, in a rank or a worker: it cuts the stream into batches, and finds its place."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import count, islice
from typing import Any

from torch.utils.data import IterableDataset

from hpctrain.errors import DataError
from hpctrain.run.loading.batch_source import Replica
from hpctrain.run.loading.local_reader import Collate, Failure, KeyedGenerators, collated
from hpctrain.run.loading.sample_checksum import checksum
from hpctrain.run.loading.stream_reader_id import WatchedWorkerInfo, reading_as
from hpctrain.torch_support import internals, patches

Place = Mapping[str, Any]
"""Where a reader is. "batches": those of the pass so far. "next": the checksum of the following one; None at the end.
"state": the `state_dict()` of the data set, and "start": the one with which the pass began; None without one.
"stride": the checksum is that of every so many samples; 1 if it is missing."""

_LARGEST_EPOCH = 2**31 - 1  # data sets use it as a seed
_MOST_COMPARED = 256  # samples of a global batch: a checksum may take longer than reading the sample


@dataclass(frozen=True)
class ReadBatch:
    """The next samples of a reader. The only one of a reader without samples has the `size` 0.

    Attributes:
        size, checksum: of what it has read for this batch, not only of what it keeps.
        data, num_kept: the collated samples that this rank keeps, or else a filler, and their number.
        filler: the first sample alone, in the first batch of a divided stream.
        place: after this batch.
        is_changed: whether the stream has other samples here than when the place was saved.
    """

    worker: int
    place: Place
    size: int = 0
    checksum: int = 0
    data: Any = None
    num_kept: int = 0
    filler: Any = None
    is_changed: bool = False

    def pin_memory(self) -> ReadBatch:
        """For torch's DataLoader."""
        return replace(self, data=internals.pin_memory(self.data))


@dataclass(frozen=True)
class _Samples:
    samples: list[Any]
    state: Any  # after them

    def __bool__(self) -> bool:
        return bool(self.samples)

    def checksum(self, stride: int) -> int | None:
        return checksum(self.samples[::stride]) if self.samples else None


@dataclass(eq=False)
class StreamReader(IterableDataset[ReadBatch | Failure]):
    """One pass over `dataset`.

    Attributes:
        size: samples in a batch.
        epoch, seed: with the reader and the number of the batch, the key of the global generators.
        reads, keeps: the replica as which it reads the stream, and the part of each batch that it collates.
        is_divided: whether it may be asked for a filler.
        places: for each worker: where the pass goes on; without "batches" it begins with the state "start".
        first_state: of the data set as it was given.
    """

    dataset: Any
    collate: Collate
    size: int
    drop_last: bool
    epoch: int
    seed: int
    reads: Replica
    keeps: Replica
    is_divided: bool
    places: list[Place]
    first_state: Any
    worker_init_fn: Callable[[int], None] | None

    def __post_init__(self) -> None:
        self._worker, self._position = 0, 0
        self._info: WatchedWorkerInfo | None = None

    def start_worker(self, number: int) -> None:
        """The `worker_init_fn`."""
        self._worker = number
        seed = hash((self.seed, self.epoch, self.reads.number, number)) % 2**62
        self._info = WatchedWorkerInfo(id=number, num_workers=len(self.places), seed=seed, dataset=self.dataset)
        patches.set_worker_info(self._info)
        if self.worker_init_fn:
            with reading_as(self.reads):
                self.worker_init_fn(number)
        self._info.asked.discard("id")  # there it is used for seeds

    def __iter__(self) -> Iterator[ReadBatch | Failure]:
        self._generators = KeyedGenerators(self.seed, uses_all=True)
        try:
            yield from self._batches(self.places[self._worker])
        except Exception as error:
            of_worker = f" in worker {self._worker}" * (len(self.places) > 1)
            yield Failure.of(f"sample {self._position} of the {type(self.dataset).__name__}{of_worker}", error)

    def _batches(self, place: Place) -> Iterator[ReadBatch | Failure]:
        first = place.get("batches", 0)
        if place.get("next", 0) is None:
            yield ReadBatch(self._worker, place)
            return
        current, rest = self._continue(place) if first else self._begin(place["start"])
        stride = 1 if self.is_divided else -(-self.size // _MOST_COMPARED)
        own = current.checksum(stride)
        is_changed = bool(first) and current.checksum(place.get("stride", 1)) != place["next"]
        if not current:
            ended = {**place, "state": None, "next": None}
            yield ReadBatch(self._worker, ended, is_changed=is_changed)
            return
        for number in count(first):
            following = next(rest)
            after = following.checksum(stride)
            state = current.state if following else following.state
            kept = self.keeps.part(current.samples)
            what = f"the samples from {number * self.size} on"
            with self._keyed(-1 - number):
                filler = self.is_divided and number == first and collated(self.collate, current.samples[:1], what)
                data = collated(self.collate, kept or current.samples[:1], what)
            if isinstance(data, Failure):
                yield data
                return
            reached = {"batches": number + 1, "next": after, "stride": stride, "state": state, "start": place["start"]}
            yield ReadBatch(self._worker, reached, len(current.samples), own or 0, data, len(kept), filler, is_changed)
            if not following:
                return
            current, own, is_changed = following, after, False

    @cached_property
    def _is_needed(self) -> bool:
        """A data set that has not asked for the number of workers is whole in each, so the first reads alone."""
        info = self._info
        if info is None or len(self.places) == 1 or info.asked & {"num_workers", "dataset"}:
            return True
        if "id" in info.asked:
            raise DataError(
                "it has asked for the id of its worker, but not for their number, so workers may repeat samples: "
                "divide it by hpctrain.stream_part(), or use num_workers=1"
            )
        info.values["num_workers"] = 1  # in case it asks later
        return not self._worker

    def _begin(self, state: Any) -> tuple[_Samples, Iterator[_Samples]]:
        """The state at the end of a pass gives the next pass, or first an empty one, or only empty ones."""
        for attempt in [None] if state is None else [state, None, self.first_state]:
            rest = self._read(attempt, 0)
            if first := next(rest):
                break
        return first, rest

    def _continue(self, place: Place) -> tuple[_Samples, Iterator[_Samples]]:
        """By the state of the data set, if that leads to the right samples; else by skipping."""
        if place["state"] is not None:
            rest = self._read(place["state"], place["batches"])
            current = next(rest)
            start = self.first_state if place["start"] is None else place["start"]
            if start is None or current.checksum(place.get("stride", 1)) == place["next"]:
                return current, rest
            if self._leads_to_same(place, current):
                current, rest = self._begin(start)
            else:  # it has random numbers of its own, so skipping would not find the samples either
                rest = self._read(place["state"], place["batches"])
                return next(rest), rest
        else:
            current, rest = self._begin(place["start"])
        for _ in range(place["batches"]):
            current = current and next(rest)
        return current, rest

    def _leads_to_same(self, place: Place, before: _Samples) -> bool:
        return checksum(next(self._read(place["state"], place["batches"])).samples) == checksum(before.samples)

    def _read(self, state: Any, first: int) -> Iterator[_Samples]:
        """From the batch `first` on, which follows on `state`; at the end there are no samples."""
        self._position, stream = first * self.size, None
        for number in count(first):
            samples: list[Any] = []
            with self._keyed(number):
                if stream is None:
                    stream = self._open(state)
                try:
                    samples.extend(islice(stream, self.size))
                finally:  # an error names the sample
                    self._position += len(samples)
                if len(samples) < self.size:
                    stream = iter(())  # an iterator that has ended may begin again
                after = state_of(self.dataset)
            is_kept = self._is_needed and (len(samples) == self.size or not self.drop_last)
            yield _Samples(samples if is_kept else [], after)

    def _open(self, state: Any) -> Iterator[Any]:
        if state is not None:
            self.dataset.load_state_dict(deepcopy(state))
        if hasattr(self.dataset, "set_epoch"):
            self.dataset.set_epoch(self.epoch % _LARGEST_EPOCH)
        samples: Iterator[Any] = iter(self.dataset)
        return samples

    @contextmanager
    def _keyed(self, number: int) -> Iterator[None]:
        with self._generators.watching(), reading_as(self.reads):
            self._generators.seed(self.epoch, self.reads.number, self._worker, 2 * number)  # hash(-1) is hash(-2)
            yield


def state_of(dataset: Any) -> Any:
    """A copy of its `state_dict()`; None if it has none."""
    has_state = hasattr(dataset, "state_dict") and hasattr(dataset, "load_state_dict")
    return deepcopy(dataset.state_dict()) if has_state else None
