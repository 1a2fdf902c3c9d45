"""`StreamSource`: the global batches of an IterableDataset.

By default every replica reads the whole stream, and keeps its part of each batch. A divided stream gives each replica
and worker other samples. Checksums show whether a stream does what is assumed of it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Mapping
from contextlib import closing, suppress
from copy import deepcopy
from typing import Any
from zlib import crc32

import numpy as np
from torch.utils.data import default_collate

from hpctrain.base.notes import warning
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.data.order import num_batches
from hpctrain.errors import DataError, SettingsError
from hpctrain.run.loading.batch_source import LoadedBatch, Replica
from hpctrain.run.loading.dataset_kinds import stated_length
from hpctrain.run.loading.local_reader import Collate, Failure
from hpctrain.run.loading.repeated_work import RepeatedWork
from hpctrain.run.loading.torch_reader import data_loader, items_of
from hpctrain.run.loading.torch_stream_reader import Place, ReadBatch, StreamReader, state_of
from hpctrain.run.saving.state_tree import encode

State = Mapping[str, Any]
""""readers": the numbers of replicas and of workers that divide the stream. "places": by replica, one for each worker.
"offset": the batch at which they began the pass."""

_WHOLE = Replica(0, 1)
_DIVIDE = "let it read the part hpctrain.stream_part() of its files"


class StreamSource:
    """Implements `BatchSource`.

    Attributes:
        ended: the state in which the last pass was left, with which the data set begins the next.
    """

    def __init__(
        self,
        dataset: Any,
        batch_size: int,
        collate: Collate | None,
        world: Group | None,
        *,
        seed: int,
        rank: int,
        note: Callable[[str], None],
        drop_last: bool = False,
        divided: bool = False,
        may_repeat: bool = True,
        **options: Any,
    ) -> None:
        """`world`: the ranks that read each batch together; None: no others. Raises SettingsError for `options`.

        `may_repeat`: whether a pass that was divided in another way begins again, instead of being refused.
        """
        self._may_repeat = may_repeat
        self._dataset, self._name, self._batch_size = dataset, type(dataset).__name__, batch_size
        self._collate, self._world, self._drop_last, self._is_divided = collate, world, drop_last, divided
        self._seed, self._rank, self._note = seed, rank, note
        self._reading = RepeatedWork(note, f"reads all of the {self._name}", f"{_DIVIDE}, with divided=True")
        data_loader([], options)  # checks them
        self._worker_init_fn, workers = options.pop("worker_init_fn", None), options.get("num_workers", 0)
        if workers > 1 and not divided:
            note(f"one worker of each rank reads the {self._name}; for more, {_DIVIDE}, with divided=True")
        self._options = {**options, "num_workers": workers if divided else min(workers, 1), "persistent_workers": False}
        self._num_samples = None if divided else stated_length(dataset)
        self.ended: State | None = None
        self._first_state, self._is_touched = None, False
        with suppress(Exception):  # some have none before they are read
            self._first_state = state_of(dataset)
        encode(self._first_state, f"the {self._name}")

    @property
    def description(self) -> str:
        """See `BatchSource`."""
        of = "" if self._num_samples is None else f" of {self._num_samples:,} samples"
        batches = f"{'full ' * self._drop_last}batches of {self._batch_size:,}"
        return f"a {'divided ' * self._is_divided}stream{of} in {batches}"

    @property
    def length(self) -> int | None:
        """See `BatchSource`. A pass ends with the stream, whatever this says."""
        if self._num_samples is None:
            return None
        return num_batches(self._num_samples, self._batch_size, self._drop_last)

    def batches(self, epoch: int, replica: Replica, start: int, state: State | None) -> Generator[LoadedBatch]:
        """All ranks take each batch together. Raises DataError, and SettingsError."""
        reads = replica if self._is_divided else _WHOLE
        readers = [reads.count, max(self._options["num_workers"], 1)]
        if self._batch_size < reads.count:
            raise SettingsError(
                f"a divided stream needs a sample from each of the {reads.count} replicas, but the batch has only "
                f"{self._batch_size}: use a larger one"
            )
        places, offset = self._places(reads, readers, start, state)
        reader = StreamReader(
            self._dataset,
            self._collate or default_collate,
            size=len(reads.part(range(self._batch_size))),
            drop_last=self._drop_last,
            epoch=epoch,
            seed=hash((self._seed, offset)),
            reads=reads,
            keeps=_WHOLE if self._is_divided else replica,
            is_divided=self._is_divided,
            places=[*places],
            first_state=self._first_state,
            worker_init_fn=self._worker_init_fn,
        )
        number, filler = start, None
        with closing(self._in_turns(reader, places)) as own:
            timed = own if self._is_divided else self._reading.timed(own, replica.count)
            while True:
                batch, has_more, is_changed = next(timed, (None, False, False))
                if number == start:
                    num_copies = self._num_copies(batch, reads)
                global_size, has_more = self._compare(batch, has_more, is_changed, reads, number, num_copies)
                if not global_size:
                    break
                if number == start:
                    encode(places, f"the {self._name}")
                    filler = self._filler(batch)
                data, num_kept = (batch.data, batch.num_kept) if batch else (filler, 0)
                reached = {"readers": readers, "places": {reads.number: [*places]}, "offset": offset}
                yield LoadedBatch(data, num_kept, global_size, not has_more, reached)
                number += 1
                if not has_more:
                    break
        if not number:
            raise DataError(
                f"the {self._name} gives no {'full ' * self._drop_last}batch: each iter() of it must begin a new pass "
                "over its samples"
            )

    def rewind(self) -> None:
        """Give the data set the state that it had, if this process has read from it."""
        if self._is_touched and self._first_state is not None:
            self._dataset.load_state_dict(deepcopy(self._first_state))

    def _places(self, reads: Replica, readers: list[int], start: int, state: State | None) -> tuple[list[Place], int]:
        """Those from which the workers of this rank read, and the offset."""
        if start and state and state["readers"] == readers:
            return [*state["places"].get(reads.number, ())], state["offset"]
        if start and state:
            text = (
                f"the {self._name} was divided among {_readers(state['readers'])}, and now among {_readers(readers)}: "
                f"its pass has to begin again, so the samples of its first {start:,} batches may be used twice"
            )
            if not self._may_repeat:
                raise _everywhere(f"{text}. Resume with the earlier numbers, or set data.changed=accept")
            self._note(warning("resume-other-order", text))
        states = [self._first_state if self._is_touched else None] * readers[1]
        if self.ended and self.ended["readers"] == readers:
            states = [place.get("state", place["start"]) for place in self.ended["places"].get(reads.number, ())]
        elif self.ended and not start and self._first_state is not None:
            self._note(f"the {self._name} is divided anew, among {_readers(readers)}: it begins with its first state")
        return [{"start": one} for one in states], start

    def _in_turns(self, reader: StreamReader, places: list[Place]) -> Generator[tuple[ReadBatch | None, bool, bool]]:
        """The batches of all workers, whether more follow, and whether the stream has changed; updates `places`.

        DataLoader always begins with its first worker, but a continued pass must begin with the one whose turn it is.
        """
        if not reader.size:  # a dedicated server
            return
        self._is_touched = self._is_touched or not self._options["num_workers"]
        loader = data_loader(reader, {**self._options, "worker_init_fn": reader.start_worker})
        queues: list[deque[ReadBatch]] = [deque() for _ in places]
        with closing(items_of(loader, (reader.seed, reader.epoch, reader.reads.number))) as items:

            def first_of(worker: int) -> ReadBatch:
                while not queues[worker]:
                    item = next(items)
                    if isinstance(item, Failure):
                        raise item.error(self._rank)
                    queues[item.worker].append(item)
                return queues[worker][0]

            firsts = [first_of(worker) for worker in range(len(places))]
            active, is_changed = [one.worker for one in firsts if one.size], any(one.is_changed for one in firsts)
            places[:] = [place if one.size else one.place for one, place in zip(firsts, places, strict=True)]
            if self._are_repeated([one.checksum for one in firsts if one.size]):
                raise DataError(
                    f"several workers of rank {self._rank} read the same samples of the {self._name}: {_DIVIDE}"
                )
            if not active:
                yield None, False, is_changed
            while active:
                batch = first_of(min(active, key=lambda worker: places[worker].get("batches", 0)))
                places[batch.worker] = queues[batch.worker].popleft().place
                if batch.place["next"] is None:
                    active.remove(batch.worker)
                yield batch, bool(active), is_changed
                is_changed = False

    @staticmethod
    def _are_repeated(checksums: list[int]) -> bool:
        known = [one for one in checksums if one]
        return len(set(known)) < len(known)

    def _num_copies(self, first: ReadBatch | None, reads: Replica) -> int:
        """How many ranks read the samples of this one; 0 on all but the first of them. All ranks. Raises DataError."""
        if not self._world:
            return 1
        if not self._is_divided:
            return 0 if self._world.rank else self._world.size
        checksums = self._world.comm.gather_objects((reads.number, first.checksum if first else 0))
        if self._are_repeated([*dict(checksums).values()]):
            raise _everywhere(
                f"the {self._name} has divided=True, but gives several replicas the same samples: {_DIVIDE}, or omit "
                "that option"
            )
        ranks = [rank for rank, (replica, _) in enumerate(checksums) if replica == reads.number]
        return len(ranks) if ranks[0] == self._world.rank else 0

    def _compare(
        self, batch: ReadBatch | None, has_more: bool, is_changed: bool, reads: Replica, number: int, num_copies: int
    ) -> tuple[int, bool]:
        """The size of the global batch, and whether another one follows. All ranks."""
        size, checksum = (batch.size, batch.checksum) if batch else (0, 0)
        digest = crc32(f"{reads.number} {size} {checksum} {has_more}".encode())
        # The digests of ranks that read the same samples cancel, so the message needs no entry for each replica.
        sums = np.array([(num_copies - 1) * digest, size if num_copies else 0, has_more, is_changed], np.int64)
        if self._world:
            sums = self._world.all_reduce(sums, Op.SUM)
        difference, global_size, num_with_more, num_changed = sums.tolist()
        if difference:
            if not self._is_divided:
                raise not_the_same(self._name, number)
            raise _everywhere(
                f"the ranks of one replica read other samples of the {self._name} in batch {number}, but must compute "
                f"the same ones: {_DIVIDE}, and seed its random generators"
            )
        if num_changed:
            text = (
                f"the {self._name} has other samples after batch {number} than before the run was stopped, so this "
                "pass may repeat some and miss others: its data have changed, or a random generator has no seed"
            )
            self._note(warning("resume-other-samples", text))
        return global_size, num_with_more > 0

    def _filler(self, batch: ReadBatch | None) -> Any:
        """For when the part of this replica has ended: its first sample, or one of another rank. All ranks."""
        own = batch.filler if batch else None
        if not (self._is_divided and self._world):
            return own
        lacking = self._world.comm.gather_objects(batch is None)
        if not any(lacking):
            return own
        giver = lacking.index(False)
        given = self._world.comm.gather_objects(own if self._world.rank == giver else None)[giver]
        return own if batch else given


def not_the_same(name: str, batch: int) -> DataError:
    """For a stream that all ranks should read whole."""
    return _everywhere(
        f"the {name} gives the ranks other samples in batch {batch}, but each must read the same stream, of which it "
        "keeps its part: seed its random generators, or use the global ones; if it divides itself among the ranks, "
        "pass divided=True to run.loader(), or give it the attribute divided = True"
    )


def _readers(readers: list[int]) -> str:
    replicas, workers = readers
    return f"{replicas} replica{'s' * (replicas > 1)}" + f" of {workers} workers" * (workers > 1)


def _everywhere(message: str) -> DataError:
    error = DataError(message)
    error.is_everywhere = True
    return error
