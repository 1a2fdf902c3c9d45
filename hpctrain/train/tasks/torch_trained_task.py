"""`TrainedTask`: the model of a task with the weights of a run, for predictions."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.base.printable import say
from hpctrain.checkpoint.reader import Checkpoint
from hpctrain.checkpoint.weights import EMA, tree_prefix, weight_arrays
from hpctrain.errors import ModelError
from hpctrain.job.settings import Job
from hpctrain.run.saving.model_state import ArraysBelow
from hpctrain.run.saving.state_tree import decode
from hpctrain.torch_support.torch_dtypes import cast_module
from hpctrain.torch_support.tracing.torch_deferred_init import defer, device_of, is_deferred
from hpctrain.torch_support.tracing.torch_pytree import call_with
from hpctrain.train.task import Task, load_state, overrides
from hpctrain.train.task_kind import IncludedTask, kind_of
from hpctrain.train.tasks.find_task import create_task, saved_of_kind
from hpctrain.train.tasks.kinds import task_class
from hpctrain.train.tasks.torch_task_engine import attention_backends, on_device
from hpctrain.train.tasks.torch_task_model import seeded


@dataclass(frozen=True)
class TrainedTask:
    """What `hpctrain.load_model` returns for the run of a task.

    Attributes:
        module: the result of the task's `model()` with the trained weights, in evaluation mode and on the CPU.
        task: the task. If it has `state_dict()`, its saved state has been loaded.
        step: the training step of the weights.
    """

    module: Any
    task: Task
    step: int
    _in_float64: bool

    def outputs(self, inputs: Any) -> Any:
        """Call the model, without gradients.

        Args:
            inputs: the inputs of the model, in the form that the task's `inputs()` returns.

        Returns:
            The outputs of the model.
        """
        with torch.no_grad(), attention_backends(self.task):
            return call_with(self.module, self.prepared(inputs))

    def predict(self, samples: Iterable[Any]) -> Any:
        """Combine samples into one batch, and predict for that batch.

        Args:
            samples: a list of samples, each as the task's data sets return it. A model of `task.kind` also takes texts,
                chats, records, images or their paths.

        Returns:
            The outputs of the model. If your task defines `prediction_columns` or `prediction_step`, you get the result
            of that method instead. If that result is a dict with the key "prediction", you get only that entry. A model
            of `task.kind` returns its predictions in the same way for texts, chats, records and images.

        Example:
            task = Classifier()  # from the example of Task
            result = hpctrain.fit(task, "training.epochs=1")
            trained = hpctrain.load_model(result.dir, task=task)
            outputs = trained.predict([dataset[0], dataset[1]])
        """
        task, kind = self.task, kind_of(self.task)
        samples = [samples] if isinstance(samples, str | Path) else [*samples]
        if kind.reads_records and not (samples and isinstance(samples[0], tuple | torch.Tensor)):
            return [entry for batch in kind.record_batches(samples, self.module) for entry in self._predicted(batch)]
        self._warn_once()
        batch = task.collate(samples)
        if not kind.reads_records and (overrides(task, "prediction_columns") or overrides(task, "prediction_step")):
            return self._predicted(batch)
        return self.outputs(task.inputs(self.prepared(batch)))

    def _warn_once(self) -> None:
        if (note := bypass_note(self.task)) and not vars(self).get("_has_warned"):
            vars(self)["_has_warned"] = True  # the fields are frozen
            say(f"hpctrain: {note}", file=sys.stderr)

    def _predicted(self, batch: Any) -> Any:
        with torch.no_grad(), attention_backends(self.task):
            columns = self.task.prediction_step(self.module, self.prepared(batch))
        column = columns.get("prediction", columns) if isinstance(columns, Mapping) else columns
        return column.to_pylist() if hasattr(column, "to_pylist") else column

    def prepared(self, batch: Any) -> Any:
        """Move a batch to the device of the model, and convert it to float64 if the run was trained in float64.

        Args:
            batch: a tensor, or a tuple, list or dict of tensors.

        Returns:
            The batch, ready for `module`.
        """
        return on_device(batch, device_of(next(self.module.parameters())), in_float64=self._in_float64)


def bypass_note(task: Task) -> str:
    """Return the warning for a task whose predictions lack what its `step` does; empty for any other."""
    if not overrides(task, "step") or overrides(task, "prediction_step"):
        return ""
    return (
        f"predictions call the model once, without step() of the task {type(task).__name__}: if that prepares the "
        "inputs, repeats the model or converts its outputs, define prediction_step(self, model, batch)"
    )


def tracked_state(checkpoint: Checkpoint, name: str) -> Any:
    """Return the saved `state_dict()` of a tracked object."""
    return decode(ArraysBelow(checkpoint, tree_prefix(checkpoint, name)).read)


def load_task_state(task: Task, checkpoint: Checkpoint) -> None:
    """Give the task the state that it had in the checkpoint, if it had any."""
    if "task" in checkpoint.state["tracked"]["objects"]:
        load_state(task, partial(tracked_state, checkpoint, "task"))


def load_task(
    job: Job, checkpoint: Checkpoint, given: Task | None, *, ema: bool, deferred: bool = False, changed: str = "refuse"
) -> TrainedTask:
    """Raises ModelError if the task cannot be created, or its model does not fit the checkpoint.

    `deferred`: large weights of a pretrained model are left to `deferred_values`.
    `changed`: the setting data.changed, which does not last beyond the start that the record describes.
    """
    advice = "pass the task that was trained, as in hpctrain.load_model(run, task=Rain(...))"
    in_float64, objects = job.training.dtype == "float64", checkpoint.state["tracked"]["objects"]

    def read(array: str) -> torch.Tensor:
        return torch.from_numpy(checkpoint.read(array))

    job = job.model_copy(update={"data": job.data.model_copy(update={"changed": changed})})
    if job.model.pretrained and job.model.options.get("attn_implementation", "eager") != "eager":
        # The kernel of training may need a GPU and 16 bits.
        options = {name: value for name, value in job.model.options.items() if name != "attn_implementation"}
        job = job.model_copy(update={"model": job.model.model_copy(update={"options": options})})
    with generators_kept():
        try:
            saved = saved_of_kind(job, checkpoint)
            create = partial(create_task, job, saved=saved, is_resumed=True)
            task: Task = given or seeded(job.run.seed, create)
        except ModelError as error:
            raise ModelError(f"{error}" if task_class(job.task) else f"{error}; or {advice}") from None
        if isinstance(task, IncludedTask):  # the classes of its model
            load_task_state(task, checkpoint)
        load_deferred = kind_of(task).deferred_loader() if deferred and "layout" in objects["model"] else None
        module = seeded(job.run.seed, load_deferred or task.model)
    if in_float64:
        cast_module(module, torch.float64)

    weights = {} if "layout" in objects["model"] else tracked_state(checkpoint, "model")["model"]
    waiting = {name: p for name, p in module.named_parameters(remove_duplicate=False) if is_deferred(p)}
    for name, array in weight_arrays(checkpoint, ema=ema).items():
        if name in waiting:
            defer(waiting[name], partial(read, array))
            weights[name] = torch.empty(checkpoint.arrays[array].shape, device="meta")
        elif name not in weights or array.startswith(EMA):
            weights[name] = read(array)
    try:
        module.load_state_dict(weights)
    except RuntimeError as error:
        cause = " ".join(str(error).split())[:600]
        raise ModelError(f"the model of the task does not fit {checkpoint.path}: {advice}. {cause}") from None
    load_task_state(task, checkpoint)
    return TrainedTask(module.eval(), task, checkpoint.step, in_float64)
