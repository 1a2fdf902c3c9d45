"""Whether the default prediction of a task with `step` is something that its evaluations have computed.

`step` may scale the inputs or call the model in its own way, and `predict` calls the model without it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.torch_support.torch_part import plain
from hpctrain.torch_support.tracing.torch_pytree import call_with, tensors_in
from hpctrain.train.canary.torch_trial import canary_pass
from hpctrain.train.canary.verdicts import CanaryVerdict
from hpctrain.train.task import Task, overrides
from hpctrain.train.tasks.torch_task_data import TaskData
from hpctrain.train.tasks.torch_task_engine import evaluation_mode
from hpctrain.train.tasks.torch_task_model import seeded

_REMEDY = "Define prediction_step(self, model, batch), which calls the model as step() does"
_TOLERANCE = 1e-4  # torch takes other kernels if it needs no gradients
_TOLERANCE_16_BITS = 2e-2


def check_default_prediction(
    task: Task, module: torch.nn.Module, data: TaskData, prepare: Callable[[Any], Any]
) -> CanaryVerdict | None:
    """`prepare` gives a batch the device and the dtype of the model. All ranks that compute together."""
    if not overrides(task, "step") or overrides(task, "prediction_step"):
        return None

    def read() -> Any:
        return prepare((data.test or data.train).first(2).collated)

    name = f"the task {type(task).__name__}"
    formats: set[str] = set()
    with generators_kept(), CountedSamples(count=False), canary_pass(module, formats), evaluation_mode(module):
        try:
            predicted = _default_prediction(task, module, read())
        except Exception:  # unlabelled samples may have another form
            return CanaryVerdict(f"predictions bypass step() of {name}: if they need it, define prediction_step")
        tolerance = _TOLERANCE_16_BITS if formats & {"bfloat16", "float16", "tf32"} else _TOLERANCE
        losses, outputs = _step(task, module, read(), predicted, seed=0)
        if not any(_is_close(output, predicted, tolerance) for output in outputs):
            text = f"step() of {name} calls the model otherwise than a prediction would, with the result of inputs()"
            if _is_close(_step(task, module, read(), predicted, seed=1)[0], losses, tolerance):
                return CanaryVerdict(text, _REMEDY)
            return CanaryVerdict(f"{text}. Unless that is only by its random numbers, define prediction_step")
    if overrides(task, "prediction_columns"):
        return None
    return CanaryVerdict(f"if step() of {name} converts the model's outputs, predictions need prediction_step")


def _step(
    task: Task, module: torch.nn.Module, batch: Any, like: torch.Tensor, seed: int
) -> tuple[torch.Tensor, list[torch.Tensor]]:
    """Return the losses, and what any layer has returned in the shape of `like`: a step may call parts of the model."""
    outputs: list[torch.Tensor] = []

    def keep(result: Any) -> Any:
        with plain():
            outputs.extend(_copy(tensor) for tensor in tensors_in(result) if tensor.shape == like.shape)
        return result

    forward = module.forward
    with ExitStack() as stack, torch.enable_grad():
        for layer in module.modules():
            if not isinstance(layer, torch.jit.ScriptModule):
                stack.enter_context(layer.register_forward_hook(lambda _layer, _inputs, result: keep(result)))
        vars(module)["forward"] = lambda *arguments, **options: keep(forward(*arguments, **options))  # calls no hooks
        stack.callback(vars(module).update, forward=forward)
        terms = seeded(seed, partial(task.step, module, batch))
    return torch.cat([_copy(term).flatten() for term in tensors_in(terms)]), outputs


@torch.no_grad()
def _default_prediction(task: Task, module: torch.nn.Module, batch: Any) -> torch.Tensor:
    """Its first tensor."""
    inputs = batch if torch.is_tensor(batch) and not overrides(task, "inputs") else task.inputs(batch)
    return _copy(next(tensors_in(seeded(0, partial(call_with, module, inputs)))))


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    """This rank's part, if the tensor is divided."""
    with plain():
        return tensor.detach().to(torch.complex64 if tensor.is_complex() else torch.float32, copy=True).nan_to_num()


def _is_close(one: torch.Tensor, other: torch.Tensor, tolerance: float) -> bool:
    return bool(torch.linalg.vector_norm(one - other) <= tolerance * torch.linalg.vector_norm(other))
