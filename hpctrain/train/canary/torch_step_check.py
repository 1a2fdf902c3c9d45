"""How the `step` of a task calls its model. It may scale the inputs, and `predict` calls the model without it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import torch

from hpctrain.torch_support.torch_user_state import state_kept
from hpctrain.torch_support.tracing.torch_pytree import tensors_in
from hpctrain.train.canary.probe import unnoticed
from hpctrain.train.canary.verdicts import CanaryVerdict
from hpctrain.train.task import Task, overrides
from hpctrain.train.tasks.torch_batch_copy import copied
from hpctrain.train.tasks.torch_task_data import TaskData
from hpctrain.train.tasks.torch_task_engine import evaluation_mode
from hpctrain.train.tasks.torch_task_model import seeded
from hpctrain.train.tasks.torch_trained_task import bypass_note


class _EndOfStep(BaseException):
    """It passes the user's `except Exception`."""


def first_calls(step: Callable[[], Any], layers: Mapping[str, Any], most: int, seed: int = 0) -> list[tuple[Any, ...]]:
    """Return (name, args, kwargs) for each call of these layers. `step` ends before call number `most` computes."""
    calls: list[tuple[Any, ...]] = []

    def note(name: str, _layer: Any, args: Any, kwargs: Any) -> None:
        calls.append((name, *copied((args, kwargs))))
        if len(calls) == most:
            raise _EndOfStep

    with ExitStack() as hooks, torch.enable_grad(), suppress(_EndOfStep):
        for name, layer in layers.items():
            hooks.enter_context(layer.register_forward_pre_hook(partial(note, name), prepend=True, with_kwargs=True))
        seeded(seed, step)
    return calls


def check_default_prediction(
    task: Task, module: torch.nn.Module, data: TaskData, prepare: Callable[[Any], Any]
) -> CanaryVerdict | None:
    """Refuse if `step` calls the model once, and always with other values than a prediction would.

    `prepare` gives a batch the device and the dtype of the model. All ranks that compute together.
    """
    if not (note := bypass_note(task)):
        return None
    with state_kept([task, *module.modules()]), unnoticed(), evaluation_mode(module), suppress(Exception):
        batch = prepare(copied(data.train.example.collated))
        inputs = batch if torch.is_tensor(batch) and not overrides(task, "inputs") else task.inputs(copied(batch))
        # This raises for several calls or other shapes, such as of two views. Whether they matter is unknown.
        (call,), (again,) = (
            first_calls(partial(task.step, module, copied(batch)), {"": module}, 2, seed) for seed in (0, 1)
        )
        if _is_same(call, inputs):
            return None if overrides(task, "prediction_columns") else CanaryVerdict(note)
        if _is_same(call, again):
            return CanaryVerdict(
                f"step() of the task {type(task).__name__} gives the model other values than a prediction would, which "
                "passes the result of inputs()",
                "Define prediction_step(self, model, batch), which calls the model as step() does",
            )
    return CanaryVerdict(note)


def _is_same(nest: Any, other: Any) -> bool:
    """Whether each tensor has an equal one, in any order and precision. Raises ValueError for other shapes."""
    tensors, others = ([tensor.double() for tensor in tensors_in(value)] for value in (nest, other))
    if sorted(tensor.shape for tensor in tensors) != sorted(tensor.shape for tensor in others):
        raise ValueError("other shapes")
    is_close = partial(torch.allclose, rtol=1e-2, atol=1e-6, equal_nan=True)
    return all(any(one.shape == two.shape and is_close(one, two) for two in others) for one in tensors)
