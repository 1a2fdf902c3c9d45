"""The unlabelled samples of a task, and the columns that it predicts for them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any

import numpy as np
import torch

from hpctrain.data.batch import Batch
from hpctrain.data.decoding import probability_columns
from hpctrain.data.sources.marks import Replaced
from hpctrain.errors import DataError, ModelError, SettingsError
from hpctrain.inference.columns import as_arrow
from hpctrain.layout.slabs import DomainPart
from hpctrain.run.loading.local_reader import SampleRequest
from hpctrain.train.outputs import SampleOutputs
from hpctrain.train.task import Task, overrides
from hpctrain.train.tasks.torch_task_data import TaskData
from hpctrain.train.tasks.torch_task_engine import upcast
from hpctrain.train.tasks.torch_task_samples import TaskBatch, TaskSamples


class TaskInputs:
    """Implements `PredictionInputs` for the result of `Task.read_data`.

    Attributes:
        classes: their names, if the outputs are logits that the task does not decode itself.
    """

    def __init__(self, data: TaskData, samples: TaskSamples, identity: str) -> None:
        self.data = data
        self.identity = identity
        self.num_incomplete = 0  # a task reads its samples itself
        self.replaced = Replaced()
        self.calls_model = overrides(data.task, "prediction_step") or overrides(data.task, "step")
        self.classes: np.ndarray | None = None
        self.prediction_metadata: dict[str, str] = {}
        self._samples = samples

    def __len__(self) -> int:
        return len(self._samples)

    def name_classes(self, engine: Any) -> None:
        """Predict labels if the task has `class_names`, and its training samples have one class each."""
        if self.calls_model or overrides(self.data.task, "prediction_columns"):
            return
        with suppress(SettingsError):  # its outputs and targets do not show what it predicts
            form = engine.output_format(wants_values=None)
            if form.kind == "classes" and form.rows_per_sample == 1 and len(form.names) == form.width:
                self.classes = np.array(form.names, object)

    def batches(self, rows: range, batch_size: int, domain: DomainPart) -> Iterator[Batch]:
        """The model of a task takes its part of the domain itself."""
        if not rows:
            yield self.data.train.batch(np.empty(0, np.int64), 0)
            return
        parts = [np.arange(start, min(start + batch_size, rows.stop)) for start in rows[::batch_size]]
        with closing(self._samples.reader.read(SampleRequest([ids], 0) for ids in parts)) as results:
            for ids, (collated,) in zip(parts, results, strict=True):
                yield TaskBatch(None, None, ids, len(ids), 0, 0, samples=self._samples, collated=collated)

    def predictions(self, computed: SampleOutputs) -> Mapping[str, Any]:
        """Raises ModelError for a column without an entry for each sample."""
        task = self.data.task
        columns = computed.outputs
        if self.classes is not None and getattr(columns, "shape", ())[1:] == self.classes.shape:
            scores = on_host(columns)
            return {"prediction": self.classes[scores.argmax(1)], **probability_columns(scores, self.classes)}
        if not self.calls_model:
            with torch.no_grad():
                columns = task.prediction_columns(columns, computed.targets)
        if isinstance(columns, tuple):
            columns = {f"prediction_{number}": column for number, column in enumerate(columns)}
        if not isinstance(columns, Mapping):
            columns = {"prediction": columns}
        columns = {str(name): on_host(column) for name, column in columns.items() if column is not None}
        for name, column in columns.items():
            is_list = isinstance(column, list) or hasattr(column, "to_pylist")  # an array of Arrow
            shape = (len(column),) if is_list else getattr(column, "shape", ())
            if shape[:1] != (len(computed.ids),):
                raise ModelError(
                    f'the task {type(task).__name__} predicts "{name}" of shape {shape} for {len(computed.ids)} '
                    "samples: let prediction_columns(self, outputs, batch) return an entry for each sample"
                )
        return columns

    def kept(self, rows: range, names: Sequence[str]) -> Mapping[str, Any]:
        """They are entries of samples that are dicts."""
        columns: dict[str, list[Any]] = {name: [] for name in names}
        for row in (rows or [0]) if names else ():  # without rows, the first sample shows whether the names exist
            sample = self._samples.reader.dataset[row]
            for name in names:
                if not isinstance(sample, Mapping) or name not in sample:
                    raise DataError(
                        f'--keep has "{name}", but sample {row} of read_data() is no dict with this key: add it, or '
                        "return it from prediction_columns(self, outputs, batch)"
                    )
                columns[name].append(sample[name])
        return {name: as_arrow(name, on_host(values))[: len(rows)] for name, values in columns.items()}

    def origin(self, rows: range) -> Mapping[str, Any]:
        """See `PredictionInputs`."""
        return {}

    def kept_metadata(self, name: str) -> Mapping[str, str]:
        """Samples state no units."""
        return {}


def collate_inputs(task: Task, samples: list[Any]) -> Any:
    """Collate samples without labels. If they are single tensors, these are the first entry of the batch."""
    batch = task.collate(samples)
    return [batch] if torch.is_tensor(batch) and not overrides(task, "inputs") else batch


def on_host(column: Any) -> Any:
    """Convert a column for `as_arrow`."""
    if torch.is_tensor(column):
        return upcast(column.detach()).cpu().numpy()
    if isinstance(column, list | tuple):
        return [*map(_plain, column)]
    return column


def _plain(value: Any) -> Any:
    """An entry of a column without tensors or arrays, also inside its lists and dicts."""
    if isinstance(value, Mapping):
        return {key: _plain(entry) for key, entry in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_plain, value)]
    if isinstance(value, np.ndarray | np.generic) and value.dtype.name.endswith("64[ns]"):
        times = np.asarray(value)  # `tolist` would give bare numbers
        return [*map(_plain, times)] if times.ndim else times[()]
    return value.tolist() if hasattr(value, "tolist") else value
