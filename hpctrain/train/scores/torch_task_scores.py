"""What a task adds to an evaluation: the format of its outputs, and its metrics of torchmetrics."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from inspect import ismethod
from math import prod
from typing import Any

import torch

from hpctrain.errors import ModelError, SettingsError
from hpctrain.run.metric_objects import MetricByRank
from hpctrain.train.scores.output_format import OutputFormat
from hpctrain.train.task import Task, class_names_of, overrides

_ADVICE = "define metric_inputs(self, outputs, batch) to return logits or values of shape (rows, columns), and targets"


def example_format(task: Task, outputs: Any, batch: Any, num_samples: int = 2) -> OutputFormat | str:
    """The format that the outputs for a small batch suggest, or why there is none."""
    if _has_only_losses(task):
        return "the task defines step(), which returns no outputs"
    try:
        outputs, targets = task.metric_inputs(outputs, batch)
        shape, wanted = tuple(outputs.shape), tuple(targets.shape)
        are_integers = not targets.is_floating_point()
        are_labels = bool(((targets == 0) | (targets == 1)).all())
    except Exception as error:  # most tasks do not need it
        return f"its outputs and targets were not found ({type(error).__name__}: {error})"
    if prod(shape) and [size for size in shape if size != 1] == [size for size in wanted if size != 1]:
        width = shape[1] if len(shape) == 2 or len(shape) > 3 else 1
        return OutputFormat(
            "labels" if are_labels else "values", width, prod(shape) // width // num_samples, len(shape) > 3
        )
    is_last = len(shape) > 1 and wanted in (shape[:-1], (*shape[:-1], 1))
    is_first = len(shape) > 2 and wanted in ((shape[0], *shape[2:]), (shape[0], 1, *shape[2:]))
    if are_integers and is_last != is_first:
        return OutputFormat("classes", shape[1 if is_first else -1], prod(wanted) // num_samples, is_first)
    return f"outputs of shape {shape} and targets of shape {wanted} and {targets.dtype} do not show what is predicted"


def format_of_task(task: Task, example: OutputFormat | str, *, wants_values: bool | None) -> OutputFormat:
    """Only the metrics that are asked for can tell labels from values for certain. Raises SettingsError."""
    if isinstance(example, str):
        raise SettingsError(f"{example}; {_ADVICE}")
    if example.kind != "classes" and wants_values is not None:
        example = replace(example, kind="values" if wants_values else "labels")
    names = class_names_of(task)
    return example if names is None else replace(example, names=tuple(names))


def metrics_of_task(task: Task, device: torch.device) -> dict[str, MetricByRank]:
    """The result of `Task.metric_objects`. Raises ModelError."""
    if not (overrides(task, "metric_objects") and ismethod(task.metric_objects)):
        return {}
    metrics = task.metric_objects()
    is_named = isinstance(metrics, Mapping | torch.nn.ModuleDict)
    if not is_named or not all(hasattr(metric, "metric_state") for metric in metrics.values()):
        raise ModelError(
            f"metric_objects() of the task {type(task).__name__} must return a dict of metrics of torchmetrics, such "
            'as {"kappa": MulticlassCohenKappa(3)}'
        )
    if metrics and _has_only_losses(task):
        raise ModelError(f"the task {type(task).__name__} defines step() and metric_objects(): also {_ADVICE}")
    return {name: MetricByRank(metric.clone().to(device)) for name, metric in metrics.items()}


def _has_only_losses(task: Task) -> bool:
    return overrides(task, "step") and not overrides(task, "metric_inputs")
