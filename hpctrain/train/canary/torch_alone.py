"""The canary of a whole torch model in one process, for `load_model` and exports."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, cast

import torch
from torch.overrides import TorchFunctionMode

from hpctrain.arrays.freed_memory import returning_freed_memory
from hpctrain.arrays.global_generators import generators_kept
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.data.batch import Batch
from hpctrain.errors import DataError
from hpctrain.job import settings as job
from hpctrain.launch.environment import detect_launcher
from hpctrain.torch_support.tracing.torch_deferred_init import deferred_values, is_deferred, without_memory
from hpctrain.torch_support.tracing.torch_pytree import call_with, each_tensor
from hpctrain.train.canary.canary import Canary, why_unusable
from hpctrain.train.canary.torch_probe import UserProbe, probe_of
from hpctrain.train.canary.torch_step_check import check_default_prediction
from hpctrain.train.canary.verdicts import CanaryVerdict, not_compared
from hpctrain.train.outputs import SampleOutputs
from hpctrain.train.task import Task
from hpctrain.train.task_kind import IncludedTask
from hpctrain.train.tasks.torch_task_data import TaskData
from hpctrain.train.tasks.torch_task_engine import upcast
from hpctrain.train.tasks.torch_task_model import seeded
from hpctrain.train.tasks.torch_task_samples import CollatedBatch
from hpctrain.train.tasks.torch_task_workload import trial_task
from hpctrain.train.tasks.torch_trained_task import TrainedTask, load_task_state

_NEED_NO_VALUES = {"shape", "dtype", "device", "ndim", "requires_grad", "is_cuda", "size", "dim", "numel", "data_ptr"}


def check_loaded_task(
    trained: TrainedTask, checkpoint: Checkpoint, settings: job.Task, factory: str, seed: int, *, has_ema: bool
) -> list[str]:
    """Return the warnings of `load_model`."""

    def check(task: Task, data: TaskData | None) -> CanaryVerdict | None:
        return canary_alone(replace(trained, task=task), data, settings, factory).check(
            checkpoint.state, has_ema=has_ema
        )

    if isinstance(trained.task, IncludedTask):
        verdict = check(trained.task, None)
        return [*trained.task.report, *([verdict.text] if verdict else [])]
    try:
        data = _read_datasets(trained.task, checkpoint, seed)
    except Exception as error:  # the data may be gone, and the model needs none
        return [not_compared(checkpoint.step, f"{error}")]
    warnings = []
    if before_datasets := check(trained.task, data):
        if verdict := check(data.task, data):
            warnings.append(verdict.text)
        elif before_datasets.remedy:
            warnings.append(
                "the task computes other outputs than in training until its datasets() has run: call that before "
                "predict(), or keep what it computes in the task's state_dict()"
            )
    verdict = check_default_prediction(data.task, trained.module, data, trained.prepared)
    if verdict and verdict.remedy:
        warnings.append(f"{verdict.text}. {verdict.remedy}")
    return warnings


def _read_datasets(task: Task, checkpoint: Checkpoint, seed: int) -> TaskData:
    """With a copy of the task, whose loaded state `datasets` would replace. Raises DataError with the reason."""
    if reason := why_unusable(checkpoint.state):
        raise DataError(reason)
    if (detect_launcher().size or 1) > 1:
        raise DataError("datasets() of the task may wait for other ranks: pass check=False, or use one process")
    with generators_kept(), trial_task(task) as other:
        try:
            data: TaskData = seeded(seed, partial(TaskData.of, other, seed=seed, rank=0, workers=0, prefetch=0))
        except Exception as error:
            raise DataError(f"datasets() of the task has raised {type(error).__name__}: {error}") from error
        load_task_state(other, checkpoint)
    return data


def canary_alone(trained: TrainedTask, data: TaskData | None, settings: job.Task, factory: str = "") -> Canary:
    """`data`: those of a user's task. `factory`: `model.factory`."""
    task, module = trained.task, trained.module
    probe = probe_of(task, module, data, trained.prepared, factory)

    def outputs_for(collated: Any) -> Any:
        if without_memory(module):
            with returning_freed_memory(), _ReadingWeights():
                return call_with(module, task.inputs(collated))
        return call_with(module, task.inputs(collated))

    def compute(batch: Batch) -> list[SampleOutputs]:
        collated = trained.prepared(cast(CollatedBatch, batch).collated)
        with torch.no_grad():
            outputs = seeded(batch.epoch, partial(outputs_for, collated))
        return [SampleOutputs(batch.ids, upcast(outputs), collated)]

    return Canary(probe, module, probe.compute if isinstance(probe, UserProbe) else compute, settings.options)


class _ReadingWeights(TorchFunctionMode):
    """Context in which each function reads the deferred weights that it gets, so an export never holds the model."""

    def __init__(self) -> None:
        super().__init__()
        self._values = lru_cache(2)(lambda number: deferred_values(self._weights[number]))  # experts have two stacks
        self._weights: dict[int, torch.Tensor] = {}

    def __torch_function__(self, function: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = function.__self__.__name__ if function.__name__ == "__get__" else function.__name__

        def with_values(tensor: torch.Tensor) -> torch.Tensor:
            if not is_deferred(tensor):
                return tensor
            if name in _NEED_NO_VALUES:
                return torch.zeros((), dtype=tensor.dtype).expand(tensor.shape)
            self._weights[id(tensor)] = tensor
            return self._values(id(tensor))

        args, kwargs = each_tensor((args, kwargs or {}), with_values)
        return function(*args, **kwargs)
