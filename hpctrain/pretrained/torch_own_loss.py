"""Compares the loss of a task with the one that its model computes itself, and that Trainer would minimise."""

from __future__ import annotations

from math import isclose
from typing import Any

import torch

from hpctrain.errors import ModelError
from hpctrain.pretrained.hub import quiet
from hpctrain.train.task import Task
from hpctrain.train.tasks.torch_task_engine import upcast
from hpctrain.train.tasks.torch_terms import LossTerms

_ROUNDING = 1e-4


def loss_difference(task: Task, model: Any, batch: Any, arguments: Any, name: str) -> ModelError | None:
    """Return the error if they differ for a batch of two samples. `arguments`: see `PretrainedTask.own_arguments`."""
    if arguments is None:
        return None
    with quiet():
        outputs = model(**arguments)
    if outputs.get("loss") is None:
        return None
    rounding = max(_ROUNDING, 2 * torch.finfo(outputs["loss"].dtype).eps)
    outputs = upcast(outputs)
    terms = LossTerms(task, outputs, batch, 2)
    sums = terms.sums(outputs, batch, 2, [1.0] * len(terms.terms))
    ours = terms.means(dict(zip(terms.names, map(float, sums), strict=True)), 2)["loss"]
    theirs = float(outputs["loss"])
    if not outputs["loss"].isfinite() or isclose(ours, theirs, rel_tol=rounding, abs_tol=1e-6):  # NaN without labels
        return None
    entries = [f"{key}={value}" for key, value in vars(model.config).items() if "loss" in key and value]
    return ModelError(
        f"{name} has the loss {theirs:.5f} on a short batch, but task.kind computes {ours:.5f}, so training would "
        f"leave out a term. Turn it off with model.options (its config has {', '.join(entries) or 'no such entry'}), "
        "or write a hpctrain.Task that uses the model's loss"
    )
