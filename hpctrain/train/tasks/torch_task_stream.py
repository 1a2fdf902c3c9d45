"""An IterableDataset of a task, and its loader.

The trainer counts steps, so it gets one pass after the other without a break. If `__len__` is right, each is an epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, Self

import numpy as np

from hpctrain.data.batch import Batch
from hpctrain.data.loader import BatchPlace
from hpctrain.errors import SettingsError
from hpctrain.layout.blocks import block
from hpctrain.parallel.plan import Plan
from hpctrain.run.loading.batch_source import LoadedBatch, Replica, of_all_replicas
from hpctrain.run.loading.dataset_kinds import stated_length
from hpctrain.run.loading.local_reader import Collate
from hpctrain.run.loading.sample_checksum import checksum
from hpctrain.run.loading.torch_reader import SampleReader
from hpctrain.run.loading.torch_stream_source import StreamSource, not_the_same
from hpctrain.run.run import Run
from hpctrain.train.tasks.torch_task_samples import TaskBatch, TaskLoader, TaskSamples

UNKNOWN = 2**40
"""The length of a stream that states none."""

_NUM_EXAMPLES = 2
_WHOLE = Replica(0, 1)


@dataclass(frozen=True)
class _BlockReplica(Replica):
    """Keeps its block of each batch, so that a worker sends no other samples; or all, if blocks may be unequal."""

    keeps_all: bool

    def part(self, samples: Any) -> Any:
        return samples if self.keeps_all else samples[block(len(samples), self.count, self.number)]


@dataclass(frozen=True)
class _ReadSamples:
    """A map-style data set of samples that have been read, by their ids; any other id gets one of the examples."""

    samples: Mapping[int, Any]
    examples: Sequence[Any]

    def __getitem__(self, number: int) -> Any:
        return self.samples[number] if number in self.samples else self.examples[number % len(self.examples)]


@dataclass(frozen=True, kw_only=True)
class TaskStream(TaskSamples):
    """Its `reader` has the first samples, for trials of the model."""

    stream: Any
    name: str
    is_divided: bool
    checksum: int  # of the first samples
    open_source: partial[StreamSource]
    holding: Callable[[Mapping[int, Any]], SampleReader]

    @classmethod
    def of(cls, dataset: Any, collate: Collate | None, *, seed: int, rank: int, **options: Any) -> TaskStream:
        """Reads the first samples. Raises DataError."""
        is_divided = getattr(dataset, "divided", False) is True
        common: dict[str, Any] = {"seed": seed, "rank": rank}
        trial = StreamSource(dataset, _NUM_EXAMPLES, list, None, note=lambda _: None, **common)
        with closing(trial.batches(0, _WHOLE, 0, None)) as batches:
            first = next(batches).data
        trial.rewind()

        def holding(samples: Mapping[int, Any]) -> SampleReader:
            return SampleReader(_ReadSamples(samples, first), collate, **common)

        return cls(
            holding({}),
            (None if is_divided else stated_length(dataset)) or UNKNOWN,
            stream=dataset,
            name=type(dataset).__name__,
            is_divided=is_divided,
            checksum=checksum(first),
            open_source=partial(StreamSource, dataset, collate=list, divided=is_divided, **common, **options),
            holding=holding,
        )

    def start_workers_with(self, worker_init_fn: Callable[[int], None]) -> None:
        """See `TaskSamples`."""
        self.open_source.keywords["worker_init_fn"] = worker_init_fn

    @property
    def amount(self) -> str:
        """See `TaskSamples`."""
        stream = f"a {'divided ' * self.is_divided}stream of"
        return stream if self.length == UNKNOWN else f"{stream} {self.length:,}"


class StreamLoader(TaskLoader):
    """Its state is the place after the last batch that the trainer has taken."""

    def __init__(
        self, dataset: TaskStream, *, run: Run, plan: Plan, max_steps: int, has_equal_parts: bool, **settings: Any
    ) -> None:
        """`has_equal_parts`: neither `num_parts` nor `share_by` divides the batches. Raises SettingsError."""
        super().__init__(dataset, **settings)
        self._stream, self._run, self._max_steps = dataset, run, max_steps
        self._replica = Replica(settings["rank"], settings["size"])
        if not dataset.is_divided:
            self._replica = _BlockReplica(settings["rank"], settings["size"], keeps_all=not has_equal_parts)
        mode = plan.execution_mode
        self._is_together = mode.together and mode.evaluators.size == plan.axes["data"].size
        if dataset.is_divided and (settings.get("num_parts") or not self._is_together):
            raise SettingsError(
                f"the {dataset.name} is divided among the replicas, which then must make their steps together, and "
                "not with training.reproducible: remove its attribute divided, or change these settings"
            )
        self._source: StreamSource | None = None
        self._note = cache(run.note)  # not again in every evaluation
        self._batches: Generator[LoadedBatch] | None = None
        self._place: dict[str, Any] = {"step": 0, "pass": 0, "batch": 0, "state": None, "ended": None}
        self._num_evaluated = UNKNOWN

    def for_training(self) -> Self:
        """Put it into checkpoints. All ranks. Raises SettingsError if the job would have no end, and DataError."""
        if len(self._stream) == UNKNOWN and not self._max_steps:
            remedy = "" if self._stream.is_divided else ", or give it a __len__"
            raise SettingsError(
                f"the length of the training data, a {self._stream.name}, is not known: set training.max_steps{remedy}"
            )
        if len({*self._run.world.comm.gather_objects(self._stream.checksum)}) > 1 and not self._stream.is_divided:
            raise not_the_same(self._stream.name, 0)
        self._run.tracked.add({"stream": self})
        return self

    def state_dict(self) -> dict[str, Any]:
        """All ranks."""
        return {
            **self._place,
            **{key: of_all_replicas(self._run.world, self._place[key]) for key in ("state", "ended")},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Before the first batch."""
        self._place = {**state}

    def without_samples(self) -> Self:
        """See `Loader`."""
        if self._stream.is_divided:
            self._replica = replace(self._replica, number=self._replica.count)
        return super().without_samples()

    @property
    def batches_per_epoch(self) -> int:
        """Without a length, the whole job is one epoch."""
        return self._max_steps if len(self._stream) == UNKNOWN else super().batches_per_epoch

    def epoch(self, number: int, start: int = 0, stop: int | None = None) -> Generator[Batch]:
        """See `Loader`. All ranks."""
        try:
            for index in range(self.batches_per_epoch)[start:stop]:
                loaded = self._batch_of_step(number * self.batches_per_epoch + index)
                yield self._part(loaded, self._share(loaded.global_size), number, index)
        except GeneratorExit:
            self._close()
            raise

    def _close(self) -> None:
        if self._batches:
            self._batches.close()
        self._batches = None

    def _batch_of_step(self, step: int) -> LoadedBatch:
        if step < self._place["step"]:
            self._close()
            self._place = {"step": 0, "pass": 0, "batch": 0, "state": None, "ended": None}
        while True:
            loaded = self._next()
            if self._place["step"] > step:
                return loaded

    def _next(self) -> LoadedBatch:
        place, source = self._place, self._source or self._open(self.batch_size)
        self._source = source
        if self._batches is None:
            source.ended = place["ended"]
            self._batches = source.batches(place["pass"], self._replica, place["batch"], place["state"])
        loaded = next(self._batches, None)  # none if the stream has become shorter
        if loaded:
            place.update(step=place["step"] + 1, batch=place["batch"] + 1, state=loaded.state)
        if loaded is None or loaded.is_last:
            if not place["pass"] and source.length not in (None, place["batch"]):
                self._run.note(
                    f"the {self._stream.name} gives {place['batch']:,} batches, and {source.length:,} by its __len__: "
                    "an epoch has the second number of steps, and each pass follows on the last"
                )
            self._close()
            place.update({"pass": place["pass"] + 1, "batch": 0, "state": None, "ended": place["state"]})
        return loaded or self._next()

    def _open(self, batch_size: int) -> StreamSource:
        world = self._run.world if self._is_together else None
        return self._stream.open_source(
            batch_size, world=world, note=self._note, drop_last=self.drop_last, may_repeat=self._run.may_repeat_samples
        )

    def evaluation_length(self, batch_size: int) -> int:
        """It is known once `evaluation` has come to its last batch."""
        return self._num_evaluated

    def evaluation(self, batch_size: int) -> Generator[Batch]:
        """See `Loader`. All ranks that evaluate."""
        source, self._num_evaluated = self._open(batch_size), UNKNOWN
        with closing(source.batches(0, self._replica, 0, None)) as batches, ExitStack() as afterwards:
            afterwards.callback(source.rewind)
            for index, loaded in enumerate(batches):
                if loaded.is_last:
                    self._num_evaluated = index + 1
                for part in self._parts[: max(1, loaded.global_size - self._parts.start)]:
                    yield self._part(loaded, self._even_share(loaded.global_size, range(part, part + 1)), 0, index)

    def _part(self, loaded: LoadedBatch, share: slice, epoch: int, index: int) -> Batch:
        """`share`: of a stream that is not divided."""
        samples: Sequence[Any] = loaded.data[: loaded.num_samples] if loaded.num_samples else ()
        if isinstance(self._replica, _BlockReplica):
            offsets = np.arange(share.start, share.stop)
            samples = samples[share] if self._replica.keeps_all else samples[: len(offsets)]
        else:
            offsets = self._replica.number + self._replica.count * np.arange(len(samples))
        own = index * self.batch_size + offsets
        held = TaskSamples(self._stream.holding(dict(zip(own.tolist(), samples, strict=True))), UNKNOWN)
        place = BatchPlace(own, loaded.global_size, epoch, index)
        parts = [held.batch(some, place.global_size, epoch, index) for some in self._parts_of(place)]
        return TaskBatch(None, None, own, place.global_size, epoch, index, samples=held, parts=parts)


def task_loader(
    samples: TaskSamples, *, run: Run, plan: Plan, max_steps: int, has_equal_parts: bool = False, **settings: Any
) -> TaskLoader:
    """For either kind of data set."""
    if isinstance(samples, TaskStream):
        return StreamLoader(
            samples, run=run, plan=plan, max_steps=max_steps, has_equal_parts=has_equal_parts, **settings
        )
    return TaskLoader(samples, **settings)
