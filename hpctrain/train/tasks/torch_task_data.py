"""`TaskData`: the training and validation data of a task, each a map-style data set or a stream."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset, Subset

from hpctrain.base.user_objects import attributes_of
from hpctrain.data.batch import Batch
from hpctrain.errors import DataError
from hpctrain.run.loading.dataset_kinds import is_stream
from hpctrain.run.loading.local_reader import Collate
from hpctrain.run.loading.source_choice import num_samples_of
from hpctrain.run.loading.torch_reader import SampleReader, in_whole_dataset
from hpctrain.train.task import Task, overrides
from hpctrain.train.task_kind import IncludedTask, kind_of
from hpctrain.train.tasks.torch_task_samples import TaskBatch, TaskSamples
from hpctrain.train.tasks.torch_task_stream import TaskStream
from hpctrain.train.tasks.torch_worker_copies import WorkerCopies


@dataclass(frozen=True)
class TaskData:
    """Implements `TrainingData`."""

    task: Task
    train: TaskSamples
    test: TaskSamples | None
    summary: str
    report: tuple[str, ...] = ()
    preparation: Mapping[str, np.ndarray] = field(default_factory=dict)
    fingerprint: Mapping[str, Any] = field(default_factory=dict)
    test_fingerprint: str = ""

    @property
    def indexed_by_user(self) -> list[Any]:
        """The map-style data sets, unless the task has a fingerprint of its own."""
        sides = () if self.fingerprint else (self.train, self.test)
        return [samples.reader.dataset for samples in sides if samples and not isinstance(samples, TaskStream)]

    def name_sample(self, batch: Batch, number: int) -> str:
        """See `TrainingData`."""
        if isinstance(self.train, TaskStream):
            return f"sample {number:,} of the {self.train.name} in this epoch (from 0, in full batches of all ranks)"
        if isinstance(batch, TaskBatch) and batch.indices:  # with a sampler, the ids count its draws
            number = batch.indices[number]
        dataset, index = in_whole_dataset(self.train.reader.dataset, number)
        name = kind_of(self.task).name_sample(dataset, index)
        return name if isinstance(self.task, IncludedTask) else name + _inside_wrappers(dataset, index)

    @classmethod
    def of(cls, task: Task, *, seed: int, rank: int, workers: int, prefetch: int) -> TaskData:
        """Calls `task.datasets()`. Raises DataError."""
        found = task.datasets()
        if not (isinstance(found, tuple | list) and len(found) == 2):
            raise DataError(
                f"datasets() of the task {type(task).__name__} returned a {type(found).__name__}: return (training, "
                "validation), with None for no validation"
            )
        collate = task.collate if overrides(task, "collate") else None
        samples = partial(task_samples, collate=collate, seed=seed, rank=rank, workers=workers, prefetch=prefetch)
        if workers:
            samples = partial(samples, start_method=kind_of(task).start_method())
        elif kind_of(task).reads_in_thread:
            samples = partial(samples, in_thread=True)
        train, test = samples(found[0]), None if found[1] is None else samples(found[1])
        if not train:
            raise DataError(f"the training data of the task {type(task).__name__} have no samples")
        amounts = f"{train.amount} training and {test.amount if test else 0} test samples"
        if not isinstance(task, IncludedTask):
            return cls(task, train, test or None, f"{type(found[0]).__name__}: {amounts}")
        summary = f"{task.data_name}: {amounts}"
        return cls(task, train, test or None, summary, (*task.report,), {}, task.fingerprint, task.test_fingerprint)


def task_samples(
    dataset: Any,
    collate: Collate | None,
    *,
    seed: int,
    rank: int,
    workers: int,
    prefetch: int,
    in_thread: bool = False,
    start_method: str | None = None,
) -> TaskSamples:
    """Prepare the reading of a map-style data set or a stream. Raises DataError.

    `in_thread`: see `TaskKind.reads_in_thread`. `start_method`: of the workers; by default Python's.
    """
    options: dict[str, Any] = {}
    if workers:
        options = {"num_workers": workers, "prefetch_factor": prefetch or 1, "persistent_workers": True}
        options["multiprocessing_context"] = start_method
    if is_stream(dataset):
        return TaskStream.of(dataset, collate, seed=seed, rank=rank, **options)
    reader = SampleReader(dataset, collate, seed=seed, rank=rank, **options)
    if in_thread:
        reader.leave_generators_alone()
    keeper = getattr(dataset, "chunk_keeper", None)
    in_workers = WorkerCopies(dataset, collate) if workers else None
    return TaskSamples(reader, num_samples_of(dataset), keeper, prefetch if in_thread else 0, in_workers)


def _inside_wrappers(dataset: Any, index: Any) -> str:
    """Name the sample in each further data set that it comes from. A wrapper of a Subset usually passes indices on."""
    subsets = [value for value in attributes_of(dataset).values() if type(value) is Subset]
    if type(dataset) is ConcatDataset:
        part = bisect_right(dataset.cumulative_sizes, index)
        inner, index = in_whole_dataset(dataset.datasets[part], index - [0, *dataset.cumulative_sizes][part])
        name = f", which is index {index} of the {type(inner).__name__} in its datasets[{part}]"
    elif len(subsets) == 1 and isinstance(index, int | np.integer) and index < len(subsets[0]):
        inner, index = in_whole_dataset(subsets[0], index)
        name = f", whose Subset leads to index {index} of the {type(inner).__name__}"
    else:
        return ""
    return name + _inside_wrappers(inner, index)
