"""`TaskProbe`: the samples of a task's canary.

A user's code prepares its own data, so the canary reads real samples, and also compares these. A task of `task.kind`
makes some up, and needs no corpus.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from math import inf
from typing import Any, cast

import numpy as np
import torch

from hpctrain.data.batch import Batch
from hpctrain.errors import DataError
from hpctrain.torch_support.tracing.torch_pytree import each_tensor
from hpctrain.train.canary.probe import MADE_UP, error_factors, origins_of
from hpctrain.train.canary.torch_user_state import attributes_kept, generators_seeded, own_generators
from hpctrain.train.task import Task, arguments_of, class_names_of
from hpctrain.train.task_kind import IncludedTask
from hpctrain.train.tasks.torch_task_data import TaskData, task_samples
from hpctrain.train.tasks.torch_task_samples import TaskBatch, TaskSamples
from hpctrain.train.tasks.torch_task_stream import TaskStream

_VALIDATION, _TRAINING = "validation", "training"
_MOST_ATTRIBUTES = 64


class TaskProbe:
    """Implements `Probe` with the data of a user's task."""

    def __init__(self, task: Task, module: torch.nn.Module, data: TaskData | None, *, is_private: bool = False) -> None:
        """`is_private`: nothing that may be derived from the training data is recorded."""
        self._task = task
        self._module = module
        self._has_attributes = bool(data and not is_private)
        self._samples: dict[str, TaskSamples | None] = {}
        self.facts: dict[str, Any] = {}
        self.arguments: dict[str, str] = {}
        if data:
            self._samples[_VALIDATION] = data.test
        if data and not is_private:
            self._samples[_TRAINING] = data.train
            self.arguments = arguments_of(task)
            if (names := class_names_of(data.task)) is not None:
                self.facts["the task's class_names"] = names
        self.may_be_shuffled = any(isinstance(samples, TaskStream) for samples in self._samples.values())
        classes = {*type(task).__mro__, *map(type, module.modules())}
        self.origins = origins_of((kind.__module__ for kind in classes), ["torch", "transformers", "peft"])

    def choose(self, most: int) -> tuple[str, list[int]]:
        """They are spread over the data, which may be sorted by class. Of a stream only the first two are at hand."""
        for kind, samples in self._samples.items():
            if isinstance(samples, TaskStream):
                return kind, [*range(min(most, 2))]
            if samples:
                return kind, np.linspace(0, len(samples) - 1, min(most, len(samples)), dtype=np.int64).tolist()
        raise DataError("the training data are private, and there are no validation data")

    def read(self, kind: str, ids: list[int], draw: int) -> Batch | None:
        """See `Probe`."""
        samples = self._samples.get(kind)
        if samples is None or max(ids) >= len(samples):
            return None
        with self.kept(draw):
            return samples.batch(np.array(ids), len(ids), draw)

    def given(self, batch: Batch) -> Any:
        """The targets count too: the task may convert outputs to their units."""
        return cast(TaskBatch, batch).collated

    def shaken(self, batch: Batch, size: float, draw: int) -> Batch:
        """Whole numbers stay, because they may be masks or labels."""

        def shake(tensor: torch.Tensor) -> torch.Tensor:
            if not tensor.is_floating_point() or tensor.layout != torch.strided or tensor.is_nested:
                return tensor
            factors = torch.as_tensor(error_factors(tensor.shape, size, draw)).to(tensor)
            return torch.where(tensor == tensor.round(), tensor, tensor * factors)

        return replace(cast(TaskBatch, batch), collated=each_tensor(self.given(batch), shake), epoch=draw)

    def compared(self, outputs: Any, targets: Any) -> Any:
        """With `Task.step`, they are the terms of the loss."""
        return outputs

    def attributes(self) -> dict[str, float]:
        """See `Probe`."""
        if not self._has_attributes:
            return {}
        present: dict[str, Any] = {}
        for holder in [*reversed(type(self._task).__mro__), self._task]:
            present |= vars(holder)
        numbers = [(name, value) for name, value in present.items() if isinstance(value, int | float)]
        return {name: value for name, value in numbers[:_MOST_ATTRIBUTES] if abs(value) < inf}

    @contextmanager
    def kept(self, draw: int) -> Iterator[None]:
        """See `Probe`."""
        datasets = [samples.reader.dataset for samples in self._samples.values() if samples is not None]
        generators = own_generators([self._task, *datasets, *self._module.modules()])
        with attributes_kept(self._task), generators_seeded(generators, draw):
            yield


class IncludedProbe(TaskProbe):
    """Implements `Probe` for a task of `task.kind`."""

    def __init__(self, task: IncludedTask, module: torch.nn.Module) -> None:
        super().__init__(task, module, None)
        self.facts = task.canary_facts
        self._compared = task.canary_outputs
        self._samples[MADE_UP] = task_samples(
            task.canary_samples(), task.collate, seed=0, rank=0, workers=0, prefetch=0
        )

    def choose(self, most: int) -> tuple[str, list[int]]:
        """All of them, because they are short."""
        return super().choose(len(self._samples[MADE_UP] or ()))

    def compared(self, outputs: Any, targets: Any) -> Any:
        """See `IncludedTask.canary_outputs`."""
        return self._compared(outputs, targets)


def probe_of(task: Task, module: torch.nn.Module, data: TaskData | None, *, is_private: bool = False) -> TaskProbe:
    """`data`: those of a user's task."""
    if isinstance(task, IncludedTask):
        return IncludedProbe(task, module)
    return TaskProbe(task, module, data, is_private=is_private)
