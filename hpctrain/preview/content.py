"""Opens the data of a job with the code of training, and takes from them what a preview shows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from hpctrain.arrays.nest import arrays_in
from hpctrain.data.class_counts import ClassCounts
from hpctrain.data.sample_view import LEARNED, SampleView
from hpctrain.data.sources.source import ColumnUse
from hpctrain.job.settings import Job
from hpctrain.preview.named_arrays import by_array, first_maps
from hpctrain.train.engines.build_engine import import_library
from hpctrain.train.job_data import JobData
from hpctrain.train.task import Task
from hpctrain.train.task_kind import IncludedTask

_NUM_IMAGES, _NUM_DRAWS = 8, 3
_NUM_VALUES = 8


@dataclass(frozen=True)
class Preview:
    """The facts on a job's data. `draws` has, for some training samples, the result of each time that one was read."""

    summary: str
    notes: Sequence[str]
    draws: Sequence[Sequence[SampleView]]
    column_use: ColumnUse | None = None
    class_counts: ClassCounts | None = None


def preview_of(job: Job) -> Preview:
    """Raises the errors that the job would raise for its data."""
    return _of_task(job) if job.has_task else _of_files(job)


def _of_files(job: Job) -> Preview:
    data = replace(JobData.of(job, keeps_test_reader=True), takes_ids=partial(_takes_ids, job)).open_alone()
    reader = data.train_reader
    maps = first_maps(reader) if reader and not job.draws else []

    def view(index: int, _: int) -> SampleView:
        (inputs,), (target,) = data.train.read(np.array([index]))
        if job.reads_text:
            given, learned = (bytes(row.tolist()).decode(errors="replace") for row in (inputs[:1], target))
            return SampleView([("given", f'"{given}"'), (LEARNED, f'"{learned}"')])
        answer = _array_in_words(target) if target.ndim else data.train.class_names[target]
        if reader and maps:
            arrays = [("given", f"{name}: {_array_in_words(part)}") for name, part in by_array(inputs, reader).items()]
            return SampleView([*arrays, (LEARNED, answer)], maps=maps)
        image = inputs * data.preparation["divisor"] + data.preparation["shift"] if inputs.ndim == 3 else None
        return SampleView([("given", _array_in_words(inputs)), (LEARNED, answer)], image)

    return Preview(data.summary, data.report, _draws(view, len(data.train)), data.column_use, data.class_counts)


def _of_task(job: Job) -> Preview:
    import_library("torch")
    from hpctrain.train.tasks.find_task import create_task
    from hpctrain.train.tasks.torch_task_data import TaskData
    from hpctrain.train.tasks.torch_task_model import seeded
    from hpctrain.train.tasks.torch_task_stream import TaskStream

    seed = job.run.seed
    task: Task = seeded(seed, partial(create_task, job))
    data = seeded(seed, partial(TaskData.of, task, seed=seed, rank=0, workers=0, prefetch=0))
    samples = data.train
    if isinstance(task, IncludedTask):
        draws = _draws(lambda index, _: task.describe_sample(samples.reader.dataset[index]), len(samples))
        return Preview(data.summary, data.report, draws, task.column_use, task.class_counts)
    if isinstance(samples, TaskStream):
        return Preview(data.summary, data.report, [[_view_of_batch(samples.first(1).collated)]])

    def view(index: int, epoch: int) -> SampleView:
        return _view_of_batch(samples.batch(np.array([index]), 1, epoch).collated)

    return Preview(data.summary, data.report, _draws(view, len(samples)))


def _draws(view: Callable[[int, int], SampleView], num_samples: int) -> list[list[SampleView]]:
    """The first sample, or images from all over the data in several epochs. `view` takes a sample and an epoch."""
    first = view(0, 0)
    if first.image is None:
        return [[first]]
    indices = np.unique(np.linspace(0, num_samples - 1, _NUM_IMAGES, dtype=np.int64)).tolist()
    return [[view(index, epoch) for epoch in range(_NUM_DRAWS)] for index in indices]


def _view_of_batch(batch: Any) -> SampleView:
    """Describes a batch of one sample. Its first array with four axes is taken for images."""
    images = (_as_numpy(array[0]).real for array in arrays_in(batch) if array.ndim == 4)
    return SampleView([*_entries("batch", batch)], next(images, None))


def _entries(name: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, Mapping | tuple | list):
        for key, entry in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _entries(f"{name}[{key!r}]", entry)
    elif hasattr(value, "dtype"):
        yield name, _array_in_words(value)
    else:
        yield name, f"{value!r:.200}"


def _as_numpy(array: Any) -> np.ndarray:
    if hasattr(array, "detach"):
        array = array.detach().cpu().to_dense()
        array = array.double() if array.is_floating_point() else array  # NumPy has no bfloat16
    return np.asarray(array)


def _array_in_words(array: Any) -> str:
    values = _as_numpy(array).ravel()
    first = " ".join(format(value, ".4g" if values.dtype.kind in "fc" else "") for value in values[:_NUM_VALUES])
    text = f"{str(array.dtype).removeprefix('torch.')} {list(array.shape)}: {first}"
    if len(values) > _NUM_VALUES:
        text += " ..."
        if values.dtype.kind in "fiu":
            text += f" (from {np.fmin.reduce(values):.4g} to {np.fmax.reduce(values):.4g})"  # without masked points
    return text


def _takes_ids(job: Job, sample_shape: tuple[int, ...], num_outputs: int) -> bool:
    """A login node has no GPU, so a model for CuPy is created with NumPy, as `load_model` does it."""
    if not job.has_own_nn_model:
        return False
    from hpctrain.train.build_model import model_takes_ids

    on_cpu = job.model_copy(update={"model": job.model.model_copy(update={"engine": "numpy"})})
    try:
        return model_takes_ids(on_cpu, sample_shape, num_outputs)
    except Exception:  # the factory may need CuPy itself, and the data are worth seeing without a model
        return False
