"""`UserTask`: prepares a `hpctrain.Task` for the trainer, with `distribute` and `Run.track`, as a script would."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from hpctrain.collectives.group import Group
from hpctrain.data.order import num_batches
from hpctrain.errors import DataError, ModelError
from hpctrain.job.settings import Job, Optimizer
from hpctrain.layout.mesh import Mesh
from hpctrain.nn.torch_dropout import replace_dropout
from hpctrain.nn.torch_transformer import mark_tables
from hpctrain.optim.build import build_torch_optimizer, set_lr_factors
from hpctrain.optim.learning_rate import learning_rate
from hpctrain.parallel.distribute import distribute_with
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import one_or_more
from hpctrain.run.run import Run
from hpctrain.run.stateful import seed_generator
from hpctrain.tracing.torch_deferred_init import deferred_init, standing_in
from hpctrain.tracing.torch_pytree import call_with, is_tensor
from hpctrain.train.engines.build_engine import check_lr_factors
from hpctrain.train.forecast.pipeline_stages import num_accumulated
from hpctrain.train.job_task import TaskOnRank
from hpctrain.train.task import Callback, Task, overrides
from hpctrain.train.tasks.find_task import check_methods, create_task
from hpctrain.train.tasks.torch_task_data import TaskData, TaskLoader, TaskSamples
from hpctrain.train.tasks.torch_task_engine import TaskEngine, evaluation_mode, on_device, upcast
from hpctrain.train.tasks.torch_terms import LossTerms

if TYPE_CHECKING:
    from hpctrain.costs.mesh_step import MeshStep


class UserTask:
    """Implements `JobTask`."""

    def __init__(self, job: Job, run: Run, task: Task | None) -> None:
        """`task`: default: that of `task.factory`."""
        self._run, self._ranks, self._data = run, run.session.world.ranks, None
        self._device = self._ranks.each(lambda: run.device)
        self._task = self._ranks.each(lambda: task or seeded(run.seed, partial(create_task, job.task)))
        self._ranks.each(lambda: check_methods(self._task, job))

    def open_data(self, job: Job, mesh: Mesh) -> TaskData:
        """They do not depend on the mesh."""
        run, reading = self._run, {"workers": job.data.workers, "prefetch": job.data.prefetch}
        opening = partial(TaskData.of, self._task, seed=run.seed, rank=run.world.rank, **reading)
        data: TaskData = self._data or self._ranks.each(lambda: seeded(run.seed, opening))
        for rank, summary in enumerate(summaries := self._ranks.gather(data.summary)):
            if summary != summaries[0]:
                raise DataError(
                    f"datasets() must return all data on every rank, but rank 0 has {summaries[0]}, and rank {rank} "
                    f"has {summary}"
                )
        self._data = data  # type: ignore[assignment]
        return data

    def divide(self, job: Job, data: TaskData, mesh: Mesh, expected: MeshStep | None) -> TaskOnRank:
        """Also loads the model, the optimizers and the callbacks, if the run is continued."""
        run, task, ranks = self._run, self._task, self._ranks
        prepare = partial(on_device, device=self._device, in_float64=job.training.dtype == "float64")
        is_divided = mesh.axes["pipeline"] * mesh.axes["tensor"] > 1
        module = ranks.each(lambda: create_module(task, job, self._device, deferred=is_divided))
        example = ranks.each(lambda: prepare(data.train.example.targets))
        terms = ranks.each(lambda: try_out(task, module, example))
        optimizer, base_lr = ranks.each(lambda: _optimizer_of(task, module, job.optimizer))
        check_lr_factors(job.optimizer.lr_factors, module, ranks)
        inputs = ranks.each(lambda: task.inputs(example) if is_divided or mesh.axes["domain"] > 1 else ())
        accumulate = num_accumulated(job.training, run.world.size, len(data.train))
        synchronizer = distribute_with(
            module,
            optimizer,
            run.world,
            (job.parallel, job.training.model_copy(update={"accumulate": accumulate}), job.comm, run.seed),
            example_inputs=(inputs,) if is_tensor(inputs) else inputs,
            warn=run.note,
        )
        plan = synchronizer.plan
        batch_size = job.training.batch_per_rank * plan.num_replicas or job.training.batch_size
        total_steps = job.training.max_steps or job.training.epochs * num_batches(len(data.train), batch_size)
        scheduler = ranks.each(lambda: task.schedule(optimizer, total_steps))
        callbacks = ranks.each(lambda: _callbacks_of(task, scheduler))
        self._track(module, optimizer, callbacks, keeps_options=scheduler is None)

        loader = partial(
            TaskLoader,
            batch_size=batch_size,
            seed=run.seed,
            shuffle=job.data.shuffle,
            num_parts=job.training.micro_batches if job.training.reproducible else 0,
            num_micro_batches=plan.accumulation.num_micro_batches,
        )
        of_settings = partial(learning_rate, job.schedule, base_lr, num_replicas=plan.num_replicas)
        first = one_or_more(optimizer)[0]
        return TaskOnRank(
            synchronizer=synchronizer,
            engine=TaskEngine(
                task,
                module,
                synchronizer,
                terms,
                seed=run.seed,
                prepare=prepare,
                has_own_schedule=scheduler is not None,
            ),
            data=data,
            train_loader=_train_loader(loader, data.train, plan),
            test_loader=partial(_test_loader, loader, data.test, plan),
            learning_rate=of_settings if scheduler is None else lambda *_: float(first.param_groups[0]["lr"]),
            model_name=f"{type(module).__name__} of {type(task).__name__}",
            numbers="float64" if job.training.dtype == "float64" else "torch",
            expected=expected,
            callbacks=callbacks,
        )

    def _track(self, module: Any, optimizer: Any, callbacks: Sequence[Callback], *, keeps_options: bool) -> None:
        """`keeps_options`: those of the optimizers are the ones of this start, which may have other settings."""
        groups = [group for one in one_or_more(optimizer) for group in one.param_groups]
        options = [{**group} for group in groups]
        self._run.tracked.add({"model": module})
        for group, before in zip(groups, options, strict=True) if keeps_options else ():
            group.update(before)
        others: dict[str, Any] = {"task": self._task}
        for callback in callbacks:
            name = type(callback).__name__
            others[name if name not in others else f"{name}_{len(others)}"] = callback
        self._run.tracked.add({name: thing for name, thing in others.items() if hasattr(thing, "state_dict")})


def seeded(seed: int, make: Callable[[], Any]) -> Any:
    """The result of `make`, which draws the same random numbers on all ranks."""
    for name in ("python", "numpy", "torch"):
        seed_generator(name, seed)
    return make()


def create_module(task: Task, job: Job, device: torch.device, *, deferred: bool) -> torch.nn.Module:
    """The whole model in training mode. `deferred`: if possible, its large weights get no memory yet."""
    in_float64 = job.training.dtype == "float64"
    can_wait = deferred and device.type == "cpu" and not in_float64
    module = seeded(job.run.seed, partial(deferred_init, task.model) if can_wait else task.model)
    if not isinstance(module, torch.nn.Module):
        raise ModelError(f"model() of the task {type(task).__name__} returned a {type(module).__name__}, not a module")
    if not any(parameter.requires_grad for parameter in module.parameters()):
        raise ModelError(f"the model of the task {type(task).__name__} has nothing to train: it is frozen, or empty")
    replace_dropout(module, job.run.seed)
    mark_tables(module)
    if not can_wait:
        module.to(device, torch.float64 if in_float64 else None)
    return module if module.training else module.train()  # as from_pretrained() returns it


def try_out(task: Task, module: torch.nn.Module, example: Any) -> LossTerms:
    """Compute two samples with the whole model: every rank then knows the terms, or raises the same ModelError."""
    has_step = overrides(task, "step")
    with standing_in(module), evaluation_mode(module), torch.set_grad_enabled(has_step):
        outputs = task.step(module, example) if has_step else call_with(module, task.inputs(example))
        return LossTerms(task, upcast(outputs), example, 2)


def _optimizer_of(task: Task, module: torch.nn.Module, settings: Optimizer) -> tuple[Any, float]:
    """One or several, and the learning rate that the schedule scales; each group has its factor of that."""
    optimizer = task.optimizer(module)
    if optimizer is None:
        optimizer = build_torch_optimizer(
            settings, [weights for weights in module.parameters() if weights.requires_grad]
        )
        set_lr_factors(optimizer, settings.lr_factors, [*module.named_parameters()])
        return optimizer, settings.lr
    if not all(isinstance(one, torch.optim.Optimizer) for one in one_or_more(optimizer)):
        raise ModelError(
            f"optimizer() of the task {type(task).__name__} must return a torch optimizer, or a list of them; return a "
            "scheduler from schedule(self, optimizer, total_steps)"
        )
    groups = [group for one in one_or_more(optimizer) for group in one.param_groups]
    base = next((float(group["lr"]) for group in groups if group["lr"]), 1.0)
    for group in groups:
        group["lr_factor"] = float(group["lr"]) / base
    return optimizer, base


class SchedulerSteps(Callback):
    """Makes a step of the task's schedulers after each step."""

    def __init__(self, schedulers: Sequence[Any]) -> None:
        self._schedulers = schedulers

    def on_step(self, run: Run, model: Any, metrics: Mapping[str, float]) -> None:
        """Except for those that need a metric."""
        for scheduler in self._schedulers:
            if not isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
                scheduler.step()

    def on_evaluate(self, run: Run, model: Any, metrics: Mapping[str, float]) -> None:
        """ReduceLROnPlateau gets the validation loss."""
        for scheduler in self._schedulers:
            if isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
                scheduler.step(metrics["test_loss"])

    def state_dict(self) -> dict[str, Any]:
        """Of all of them."""
        return {"schedulers": [scheduler.state_dict() for scheduler in self._schedulers]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Of all of them."""
        for scheduler, saved in zip(self._schedulers, state["schedulers"], strict=True):
            scheduler.load_state_dict(saved)


def _callbacks_of(task: Task, scheduler: Any) -> list[Callback]:
    callbacks = [*task.callbacks()]
    if others := [callback for callback in callbacks if not isinstance(callback, Callback)]:
        raise ModelError(
            f"callbacks() of the task {type(task).__name__} returned a {type(others[0]).__name__}: return objects "
            "whose class is derived from hpctrain.Callback"
        )
    return callbacks if scheduler is None else [SchedulerSteps(one_or_more(scheduler)), *callbacks]


def _train_loader(loader: Callable[..., TaskLoader], samples: TaskSamples, plan: Plan) -> TaskLoader:
    """A dedicated server gets no samples."""
    is_reader = plan.axes["data"].rank < plan.num_readers
    made = loader(samples, rank=plan.part_of_batch(plan.axes["data"])[0] * is_reader, size=plan.num_replicas)
    return made if is_reader else made.without_samples()


def _test_loader(
    loader: Callable[..., TaskLoader], samples: TaskSamples | None, plan: Plan, readers: Group
) -> TaskLoader | None:
    rank, size = plan.part_of_batch(readers)
    return None if samples is None else loader(samples, rank=rank, size=size)
