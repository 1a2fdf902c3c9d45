"""Creates the model and the optimizers of a `hpctrain.Task`, for training and for forecasts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from math import ceil
from typing import Any

import torch

from hpctrain.arrays.freed_memory import returning_freed_memory
from hpctrain.arrays.global_generators import seed_generator
from hpctrain.base.own_modules import is_library
from hpctrain.base.user_objects import dict_of
from hpctrain.errors import HpctrainError, ModelError
from hpctrain.job.settings import Job, Optimizer, Training
from hpctrain.models.model_size import SizeCheck
from hpctrain.models.torch_weight_count import checked_model
from hpctrain.nn.torch_dropout import replace_dropout
from hpctrain.nn.torch_transformer import mark_tables
from hpctrain.optim.build import build_torch_optimizer, set_lr_factors
from hpctrain.parallel.adapters.torch_precision import in_precision
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.parallel.optimizers.modes import OptimizerModes
from hpctrain.parallel.torch_activation_checkpointing import recompute_activations
from hpctrain.parallel.trainable import one_or_more
from hpctrain.torch_support.reachable import is_dataset, reached_from
from hpctrain.torch_support.torch_dtypes import cast_module
from hpctrain.torch_support.torch_user_state import is_torch_dataset, state_kept
from hpctrain.torch_support.tracing.torch_deferred_init import (
    DenseStandIns,
    allow_moves,
    deferred_init,
    stand_in,
    standing_in,
    without_memory,
)
from hpctrain.torch_support.tracing.torch_initial_state import WithoutInitialState
from hpctrain.torch_support.tracing.torch_pytree import call_with
from hpctrain.train.engines.build_engine import check_rates
from hpctrain.train.task import Task, overrides
from hpctrain.train.task_kind import kind_of
from hpctrain.train.tasks.torch_batch_copy import copied, derivatives_through
from hpctrain.train.tasks.torch_factory_task import FactoryTask
from hpctrain.train.tasks.torch_step_graph import StepGraph, counters_undone_on_error
from hpctrain.train.tasks.torch_task_engine import evaluation_mode, upcast
from hpctrain.train.tasks.torch_task_rates import groups_with_rate
from hpctrain.train.tasks.torch_task_samples import FirstSamples, TaskSamples
from hpctrain.train.tasks.torch_terms import LossTerms
from hpctrain.train.tasks.torch_used_objects import used_by
from hpctrain.train.tasks.torch_worker_copies import WorkerCopies

_MOST_KEPT_BYTES = 2**28  # of the activations and weights that a trial saves for a derivative


def seeded(seed: int, make: Callable[[], Any]) -> Any:
    """The result of `make`, which draws the same random numbers on all ranks."""
    for name in ("python", "numpy", "torch"):
        seed_generator(name, seed)
    return make()


def create_module(
    task: Task,
    seed: int,
    dtype: str,
    device: torch.device,
    *,
    deferred: bool,
    size_check: SizeCheck | None = None,
) -> torch.nn.Module:
    """The whole model in training mode. `deferred`: if possible, its large weights get no memory yet.

    `size_check`: see `torch_weight_count`.
    """
    in_float64 = dtype == "float64"
    own = kind_of(task).deferred_loader()
    can_wait = deferred and not (own and in_float64)
    make = (own or partial(deferred_init, task.model)) if can_wait else task.model
    module = seeded(seed, partial(checked_model, make, own or task.model, size_check) if size_check else make)
    if not isinstance(module, torch.nn.Module):
        raise ModelError(f"model() of the task {type(task).__name__} returned a {type(module).__name__}, not a module")
    if not any(parameter.requires_grad for parameter in module.parameters()):
        raise ModelError("the model has nothing to train: it is frozen (requires_grad=False), or has no parameters")
    replace_dropout(module, seed)
    mark_tables(module)
    if can_wait and device.type != "cpu":
        allow_moves(module)
        module.to(device)
    # A task chooses the dtype of its inputs, and a factory gets that of the job.
    floats = {tensor.dtype for tensor in (*module.parameters(), *module.buffers()) if tensor.is_floating_point()}
    if in_float64 or (isinstance(task, FactoryTask) and floats != {torch.float32}):
        stand_in(module, getattr(torch, dtype))
        cast_module(module, getattr(torch, dtype)).to(device)
    elif not can_wait:
        module.to(device)
    return _in_training_mode(module)


def backbones_in_evaluation_mode(module: torch.nn.Module) -> dict[str, torch.nn.Module]:
    """The parts with several layers that learn in that mode, by name."""
    backbones = {}
    for name, parent in module.named_modules():
        for child_name, child in parent.named_children() if parent.training else ():
            learns = any(weights.requires_grad for weights in child.parameters())
            if learns and not child.training and [*child.children()]:
                backbones[f"{name}.{child_name}".lstrip(".")] = child
    return backbones


def _in_training_mode(module: torch.nn.Module) -> torch.nn.Module:
    """Layers in evaluation mode stay so, unless the whole model is in it (from_pretrained)."""
    frozen = [layer for layer in module.modules() if module.training and not layer.training]
    module.train()  # the user may have overridden it, to keep layers frozen
    for layer in frozen:
        layer.training = False
    return module


def try_out_job(
    task: Task,
    module: torch.nn.Module,
    job: Job,
    samples: FirstSamples,
    prepare: Callable[[Any], Any],
    num_replicas: int,
) -> LossTerms:
    """`try_out` with a batch that needs no more memory than one of training. `prepare` moves it to the device."""
    training = job.training
    num_in_pass = ceil((training.batch_per_rank or training.batch_size / num_replicas) / training.accumulate)
    dataset = samples.reader.dataset if isinstance(samples, TaskSamples) else None
    trial = partial(try_out, task, module, training=training, training_data=dataset)
    if (short := kind_of(task).short_batch(2)) is not None:
        return trial(prepare(short))
    if num_in_pass > 1:
        try:
            return trial(prepare(copied(samples.example.collated)))
        except Exception as error:  # it may need more samples, for example to find the nearest five
            if num_in_pass == 2 or isinstance(error, HpctrainError):
                raise
    return trial(prepare(copied(samples.first(num_in_pass).collated)), num_samples=num_in_pass)


def try_out(
    task: Task,
    module: torch.nn.Module,
    example: Any,
    training: Training,
    num_samples: int = 2,
    training_data: Any = None,
) -> LossTerms:
    """Compute a batch with the whole model: every rank then knows the terms, or raises the same ModelError."""
    if isinstance(task, FactoryTask):
        return task.terms  # they are known, and a pass might change the model

    # A step may write into a Dataset, as for pseudo-labels. That shows only now, while no loader reads it.
    datasets = [*filter(_is_users_dataset, reached_from([task, module]))]
    copies = WorkerCopies(*datasets, *map(dict_of, datasets))  # also attributes that their own code does not name
    copies.have_changed()
    with trial_pass(module, training.precision), derivatives_through(example) as derivatives:
        if overrides(task, "step"):
            terms = _try_step(task, module, example, training, num_samples, training_data)
        else:
            terms = LossTerms(task, upcast(call_with(module, task.inputs(example))), example, num_samples)
    terms.changes_data = copies.have_changed()
    terms.needs_batch_graph = bool(derivatives)
    return terms


def _is_users_dataset(value: Any) -> bool:
    """A library's table has the methods of one too, and fills caches when it is read."""
    return is_torch_dataset(value) or (is_dataset(value) and not is_library(str(type(value).__module__)))


def _try_step(
    task: Task, module: torch.nn.Module, example: Any, training: Training, num_samples: int, training_data: Any
) -> LossTerms:
    graph = StepGraph()
    in_data = {id(value) for value in reached_from([training_data]) if is_dataset(value)}
    num_calls = 0

    def is_data(value: Any) -> bool:
        return is_torch_dataset(value) or id(value) in in_data

    def find_terms() -> LossTerms:
        nonlocal num_calls
        num_calls += 1
        batch = copied(example)  # a first attempt may have changed its own
        recomputes = graph.is_needed and training.checkpoint_activations
        with recompute_activations(module) if recomputes else nullcontext(), torch.enable_grad():
            return LossTerms(task, upcast(task.step(module, batch)), batch, num_samples)

    @contextmanager
    def undone_on_error() -> Iterator[None]:
        """Training must not depend on how often the trial has begun: it begins once if that cannot be undone."""
        kept = state_kept([task, module], only_on_error=True, is_data=is_data)
        with counters_undone_on_error(task), kept as obstacle:
            if obstacle:
                graph.refuse()
            yield

    # What a step writes into a data set is not undone, so its trial should not have to begin again.
    uses_data = any(map(_is_users_dataset, [*used_by(task.step), *used_by(module)]))
    terms = graph.call(find_terms, undone_on_error(), _MOST_KEPT_BYTES if uses_data else 0)
    terms.graph, terms.has_begun_twice = graph, num_calls > 1
    return terms


@contextmanager
def trial_pass(module: torch.nn.Module, precision: str = "full") -> Iterator[None]:
    """Context in which the whole model evaluates, with random values for weights that have no memory yet."""
    dense = DenseStandIns() if without_memory(module) else nullcontext()
    with (
        returning_freed_memory(),
        standing_in(module),
        in_precision(module, precision),
        dense,
        CountedSamples(count=False),
        evaluation_mode(module),
        torch.no_grad(),
    ):
        yield


def checked_inputs(task: Task, example: Any, job: Job) -> Any:
    """Those with which a division of the model is checked. Short texts are enough."""
    return kind_of(task).shortened(task.inputs(copied(example)), job.parallel.domain)


def optimizer_of(task: Task, module: torch.nn.Module, settings: Optimizer, dtype: str) -> tuple[Any, float]:
    """One or several, and the learning rate that the schedule scales; each group has its factor of that."""
    optimizer = task.optimizer(module)
    if optimizer is None:
        check_rates(settings, dtype)
        trained = [weights for weights in module.parameters() if weights.requires_grad]
        with standing_in(module), WithoutInitialState():  # the implementation depends on their device
            optimizer = build_torch_optimizer(settings, trained)
        set_lr_factors(optimizer, settings.lr_factors, [*module.named_parameters()])
        return optimizer, settings.lr
    if not all(isinstance(one, torch.optim.Optimizer) for one in one_or_more(optimizer)):
        raise ModelError(
            f"optimizer() of the task {type(task).__name__} must return a torch optimizer, or a list of them; return a "
            "scheduler from schedule(self, optimizer, total_steps)"
        )
    OptimizerModes(one_or_more(optimizer)).switch(trains=True)  # also for the steps of forecasts
    groups = groups_with_rate(optimizer)
    base = next((float(group["lr"]) for group in groups if group["lr"]), 1.0)
    for group in groups:
        group["lr_factor"] = float(group["lr"]) / base
    return optimizer, base
