"""The loader of a task that has `loader_options`: a sampler, a batch sampler, or costs.

The trainer counts steps, so it gets one pass after the other without a break, as from a stream.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from contextlib import closing
from functools import cache, partial
from itertools import tee
from typing import Any, Self

import numpy as np

from hpctrain.base.formatting import listed
from hpctrain.comm.operation import Op
from hpctrain.data.batch import Batch
from hpctrain.data.loader import BatchPlace
from hpctrain.errors import SettingsError
from hpctrain.parallel.plan import Plan
from hpctrain.run.loading.batch_source import of_all_replicas, other_batches_error
from hpctrain.run.loading.sample_costs import SampleCosts
from hpctrain.run.loading.source_choice import check_sampling, sampler_passes
from hpctrain.run.loading.torch_sampler_passes import DrawnBatch, SamplerPasses
from hpctrain.run.run import Run
from hpctrain.train.task import Task
from hpctrain.train.tasks.torch_task_model import seeded
from hpctrain.train.tasks.torch_task_samples import TaskLoader, TaskSamples
from hpctrain.train.tasks.torch_task_stream import TaskStream

_OPTIONS = ["sampler", "batch_sampler", "cost", "worker_init_fn"]


def task_sampling(
    task: Task, samples: TaskSamples, run: Run, batch_size: int, drop_last: bool, *, is_batch_divided: bool
) -> tuple[SamplerPasses | None, SampleCosts | None]:
    """Call `task.loader_options`, and return what they ask for. Raises SettingsError.

    `is_batch_divided`: whether a setting of the job already decides which rank gets which samples.
    """
    method = f"loader_options() of the task {type(task).__name__}"
    dataset = samples.stream if isinstance(samples, TaskStream) else samples.reader.dataset
    needs_indices = f"{method} needs a data set with indices, but the {type(dataset).__name__} is a stream: remove it"
    try:
        options = seeded(run.seed, partial(task.loader_options, dataset))
    except TypeError as error:  # a sampler asks for the length
        if isinstance(samples, TaskStream):
            raise SettingsError(needs_indices) from error
        raise
    if not isinstance(options, Mapping) or options.keys() - _OPTIONS:
        raise SettingsError(f"{method} must return a dict with no other keys than {listed(_OPTIONS)}")
    if isinstance(samples, TaskStream) and options.keys() - {"worker_init_fn"}:
        raise SettingsError(needs_indices)
    if (worker_init_fn := options.get("worker_init_fn")) is not None:
        if not callable(worker_init_fn):
            raise SettingsError(f"the worker_init_fn in {method} must be a function that takes the number of a worker")
        samples.start_workers_with(worker_init_fn)
    sampler, batch_sampler, cost = map(options.get, ("sampler", "batch_sampler", "cost"))
    check_sampling(dataset, sampler, batch_sampler, cost, is_private=run.settings.privacy.is_on)
    costs = None
    if cost is not None:
        if is_batch_divided:
            raise SettingsError(
                f"the cost in {method} divides each batch, as training.reproducible and parallel.balance do: use one"
            )
        costs = SampleCosts(cost, len(samples))
    if sampler is None and batch_sampler is None:
        return None, costs
    if drop_last and sampler is None:
        raise SettingsError(f"the batch_sampler in {method} chooses the size of each batch: omit data.drop_last")
    note = cache(run.note)
    passes = sampler_passes(dataset, sampler, batch_sampler, batch_size, seed=run.seed, note=note, drop_last=drop_last)
    if not passes.length and not run.settings.max_steps:
        raise SettingsError(f"the {passes.name} states no length: set training.max_steps, or give it a __len__")
    return passes, costs


class SamplerLoader(TaskLoader):
    """The ids of its batches count the draws of a pass, so a sample that is drawn twice gets other random numbers."""

    def __init__(
        self, dataset: TaskSamples, *, passes: SamplerPasses, run: Run, plan: Plan, max_steps: int, **settings: Any
    ) -> None:
        """An epoch has as many steps as the sampler states now; without a length, the whole job is one epoch."""
        super().__init__(dataset, **settings)
        self._passes = passes
        self._run = run
        self._is_together = plan.execution_mode.together
        self._length = passes.length or max_steps
        self._batches: Generator[Batch] | None = None
        self._place: dict[str, Any] = {"step": 0, "pass": 0, "batch": 0, "state": None}
        passes.keep_in_checkpoints()
        self._first_state = self.state_dict()

    def for_training(self) -> Self:
        """Put the sampler into checkpoints. All ranks."""
        self._run.tracked.add({"sampler": self})
        return self

    def state_dict(self) -> dict[str, Any]:
        """Return the place after the last batch that the trainer has taken."""
        place = {**self._place, "state": of_all_replicas(self._run.world, self._place["state"])}
        return {"place": place, "sampler": self._passes.state_dict(), "length": self._length}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """The next batch is the one after this place."""
        self._close()
        self._place = {**state["place"]}
        self._length = state["length"] if self._passes.length else self._length
        self._passes.load_state_dict(state["sampler"])

    @property
    def batches_per_epoch(self) -> int:
        """See `Loader`."""
        return self._length

    def epoch(self, number: int, start: int = 0, stop: int | None = None) -> Generator[Batch]:
        """See `Loader`. All ranks."""
        try:
            for index in range(self._length)[start:stop]:
                yield self._batch_of_step(number * self._length + index)
        except GeneratorExit:  # batches that were read ahead may be divided otherwise from now on
            self._close()
            raise

    def _close(self) -> None:
        if self._batches:
            self._batches.close()
        self._batches = None

    def _batch_of_step(self, step: int) -> Batch:
        if step < self._place["step"]:
            self.load_state_dict(self._first_state)
        self._batches = self._batches or self._all_passes()
        return next(batch for batch in self._batches if self._place["step"] > step)

    def _all_passes(self) -> Generator[Batch]:
        place = self._place
        while True:
            key, start = place["pass"], place["batch"]
            self._pass_key = key, start
            ahead, current = tee(self._passes.batches(key, key, start, place["state"]))  # workers read ahead
            places = (self._place_of(drawn, key, index) for index, drawn in enumerate(ahead, start))
            with closing(self._read_all(places)) as batches:
                for drawn, batch in zip(current, batches, strict=True):
                    self._compare(drawn)
                    place.update(step=place["step"] + 1, batch=place["batch"] + 1, state=drawn.state)
                    if drawn.is_last:
                        place.update({"pass": key + 1, "batch": 0, "state": None})
                    yield batch
            place.update({"pass": key + 1, "batch": 0, "state": None})

    def _place_of(self, drawn: DrawnBatch, key: int, index: int) -> BatchPlace:
        batch = range(len(drawn.indices))
        if self._costs:
            ids, indices = drawn.at(self._costs.places(batch, self._rank, self._num_parts, drawn.indices))
        else:
            ids, indices = drawn.at(batch[self._share(len(batch))])
        return BatchPlace(ids, len(batch), key, index, indices)

    def _compare(self, drawn: DrawnBatch) -> None:
        if self._is_together:
            largest, negated = self._run.world.all_reduce(np.array([drawn.checksum, -drawn.checksum]), Op.MAX)
            if largest != -negated:
                raise other_batches_error(f"the {self._passes.name}")
