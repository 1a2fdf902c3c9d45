"""`FactoryTask`: the task that `model.factory` stands for, with a built-in loss on data from files."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from functools import cached_property, partial
from typing import Any

import torch

from hpctrain.arrays.nest import map_arrays
from hpctrain.assembly.torch_passes import TorchPass
from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.data.dataset import Dataset
from hpctrain.data.open import OpenedData
from hpctrain.job.settings import Model, Training
from hpctrain.models.factory import call_factory
from hpctrain.models.outputs import check_outputs
from hpctrain.nn.torch_loss import LOSSES
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.train.build_model import first_samples
from hpctrain.train.engines.build_loss import build_loss, build_own_loss, choose_loss, reported
from hpctrain.train.engines.torch_batch_buffers import input_tensor
from hpctrain.train.outputs import SampleOutputs, host_copy
from hpctrain.train.task import Task
from hpctrain.train.tasks.torch_task_draws import FactoryDraws, FactoryStageDraws
from hpctrain.train.tasks.torch_task_engine import TaskEngine, TaskModel
from hpctrain.train.tasks.torch_task_samples import CollatedBatch
from hpctrain.train.tasks.torch_terms import LossTerms


class FactoryTask(Task):
    """Its batches are (inputs, targets). It also implements `FirstSamples`."""

    def __new__(cls, *_: Any) -> FactoryTask:
        """Its arguments need no description, which would read the data."""
        return object.__new__(cls)

    def __init__(self, settings: Model, training: Training, loss: str, data: OpenedData) -> None:
        """Raises SettingsError if the loss does not fit the data."""
        self._settings = settings
        self._data = data
        self.sample_shape = data.train.sample_shape
        self.num_outputs = data.train.num_outputs
        self.chunks = data.train.chunks
        self.terms = BuiltInTerms(loss, training, data.train)

    def model(self) -> torch.nn.Module:
        """The result of the factory."""
        return call_factory(self._settings, input_shape=self.sample_shape, num_outputs=self.num_outputs)

    def with_data(self, data: OpenedData) -> FactoryTask:
        """Return a copy whose `first` reads other data of the same form."""
        other = copy(self)
        other._data = data
        return other

    def __len__(self) -> int:
        return len(self._data.train)

    def first(self, num_samples: int) -> CollatedBatch:
        """See `first_samples`."""
        return _as_tensors(first_samples(self._data, num_samples), torch.device("cpu"))

    @cached_property
    def example(self) -> CollatedBatch:
        """Two samples."""
        return self.first(2)


class BuiltInTerms(LossTerms):
    """The loss of `training.loss`, which sums over the samples itself."""

    def __init__(self, wanted: str, settings: Training, samples: Dataset) -> None:
        name = choose_loss(wanted, settings, samples)
        self._build = partial(build_loss, name, settings, LOSSES, _split_loss, mask=samples.targets.mask)
        if name not in LOSSES:
            self._build = partial(build_own_loss, name, samples, is_torch=True)
        self._num_classes = samples.num_classes
        self._is_checked = False
        self.loss = self._build(None)
        self.names, self.terms, self.has_weights = (*self.loss.metrics,), [], False

    def sums(self, outputs: Any, batch: Any, num_samples: int, factors: Sequence[Any]) -> list[Any]:
        """Raises ModelError if the outputs do not fit the targets."""
        loss, targets = self.loss, batch[1]
        if isinstance(outputs, torch.Tensor) and hasattr(outputs, "classes"):  # `SplitLogits`
            logits: Any = outputs
            loss, outputs = self._build(logits.classes), logits.plain()
            if loss.class_weights:
                loss.class_weights.scale = self.loss.class_weights.scale
        elif not self._is_checked:
            check_outputs(outputs, targets, self._num_classes)
            self._is_checked = True
        return [*loss.function(outputs, targets)]

    def means(self, sums: Mapping[str, float], num_samples: int) -> dict[str, float]:
        """The means over samples."""
        return reported(MetricSums(sums, num_samples).means())


class FactoryEngine(TaskEngine):
    """It takes batches of arrays. See `torch_task_draws` for its random numbers."""

    _stage_draws = FactoryStageDraws

    def __init__(self, task: FactoryTask, model: TaskModel, *, seed: int) -> None:
        super().__init__(task, model, seed=seed)
        self.class_weights = task.terms.loss.class_weights
        self._check_targets = task.terms.loss.check_targets

    def sample_outputs(self, forward_pass: TorchPass, axes: Mapping[str, Group]) -> SampleOutputs | None:
        """See `Engine`. They are arrays of NumPy, as for a built-in model."""
        tensors = super().sample_outputs(forward_pass, axes)
        if tensors is None:
            return None
        return SampleOutputs(tensors.ids, host_copy(tensors.outputs), host_copy(tensors.targets[1]))

    def _collated(self, batch: Batch) -> CollatedBatch:
        if self._check_targets and batch.targets is not None:
            self._check_targets(batch.targets)
        return _as_tensors(batch, self._torch_device)

    def _draws_of_pass(self, batch: Batch) -> FactoryDraws:
        return FactoryDraws(batch.epoch, self._use_seed(hash((self._seed, batch.epoch, int(batch.ids[0]))) % 2**64))


def _as_tensors(batch: Batch, device: torch.device) -> CollatedBatch:
    tensors = map_arrays((batch.inputs, batch.targets), partial(input_tensor, device=device))
    place = batch.ids, batch.global_size, batch.epoch, batch.index
    return CollatedBatch(None, None, *place, collated=tensors, is_placeholder=batch.is_placeholder)


def _split_loss(*arguments: Any, **options: Any) -> Sequence[Any]:
    from hpctrain.model_parallel.tensor.torch_split_classes import split_cross_entropy

    return split_cross_entropy(*arguments, **options)
