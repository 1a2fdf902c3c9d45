"""`UserTask`: prepares a `hpctrain.Task` for the trainer, with `distribute` and `Run.track`, as a script would."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from copy import copy
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import torch

from hpctrain.arrays.global_generators import generators_kept
from hpctrain.base.own_modules import is_library
from hpctrain.checkpoint.manifest import FROZEN_BASE
from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.data.order import num_batches
from hpctrain.errors import DataError, ModelError
from hpctrain.job.settings import Job
from hpctrain.layout.mesh import Mesh
from hpctrain.optim.learning_rate import learning_rate
from hpctrain.parallel.distribute import close
from hpctrain.parallel.memory import why_not_standard
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.trainable import one_or_more
from hpctrain.run.loading.sample_costs import SampleCosts
from hpctrain.run.run import Run
from hpctrain.torch_support.reachable import own_generators_kept
from hpctrain.torch_support.torch_uncompiled import leave_compiler_unloaded
from hpctrain.train.engines.torch_channels_last import choose_memory_format, set_memory_format
from hpctrain.train.forecast.workload import Workload
from hpctrain.train.job_task import TaskOnRank
from hpctrain.train.node_storage import NodeStorage
from hpctrain.train.rate_factor import replicas_of_rate
from hpctrain.train.task import Callback, Task, has_state, overrides
from hpctrain.train.task_kind import kind_of
from hpctrain.train.tasks.find_task import check_methods, create_task, saved_of_kind
from hpctrain.train.tasks.kinds import task_class
from hpctrain.train.tasks.token_batches import TokenBatches
from hpctrain.train.tasks.torch_batch_copy import copied
from hpctrain.train.tasks.torch_batch_norm import FewSamplesCheck
from hpctrain.train.tasks.torch_distribute_task import distribute_task
from hpctrain.train.tasks.torch_task_data import TaskData
from hpctrain.train.tasks.torch_task_engine import TaskEngine
from hpctrain.train.tasks.torch_task_model import optimizer_of, seeded, try_out
from hpctrain.train.tasks.torch_task_rates import (
    SchedulerSteps,
    groups_with_rate,
    is_set_by_task,
    next_rate,
    watch_rates,
)
from hpctrain.train.tasks.torch_task_sampler import SamplerLoader, task_sampling
from hpctrain.train.tasks.torch_task_samples import TaskLoader, TaskSamples
from hpctrain.train.tasks.torch_task_stream import TaskStream, task_loader
from hpctrain.train.tasks.torch_task_unfreezing import IS_ADDED, TaskUnfreezing
from hpctrain.train.weights_origin import read_origin

if TYPE_CHECKING:
    from hpctrain.checkpoint.reader import Checkpoint
    from hpctrain.checks.samples.torch_validation_check import ValidationCheck
    from hpctrain.costs.mesh_step import MeshStep


class UserTask:
    """Implements `JobTask`."""

    def __init__(self, job: Job, run: Run, task: Task | None, restored: Checkpoint | None = None) -> None:
        """`task`: default: that of `task.factory`. `restored`: the checkpoint of a later command."""
        checkpoint = restored or run.checkpoint
        self._saved_state = checkpoint.state if checkpoint else {}
        self.validation_check: ValidationCheck | None = None
        self._run, self._ranks, self._data = run, run.session.world.ranks, None
        self._returns_model = task is not None  # to the script that has called `fit`
        leave_compiler_unloaded()
        self._ranks.each(lambda: run.device)  # before the task allocates on a GPU
        saved = None
        if run.checkpoint is not None and task is None:
            saved = saved_of_kind(job, run.checkpoint, self._ranks, is_given=True)
        elif task is None and (included := task_class(job.task)):
            saved = read_origin(run, job.training.initial_weights, included.read_saved)
        create = partial(create_task, job, run.world, saved, is_resumed=run.checkpoint is not None)
        self._task: Task = self._ranks.each(lambda: task or seeded(run.seed, create))
        self._ranks.each(lambda: check_methods(self._task, job))
        run.metric_objects.watch()  # the module of the task may have imported torchmetrics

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
        if self._data is None:
            for samples in filter(None, (data.train, data.test)):
                run.at_end(samples.reader.end_workers)
        if self._data is None and job.run.checks:
            from hpctrain.checks.samples.same_data import check_same_data

            options = {"num_workers": job.data.workers}
            for dataset in data.indexed_by_user:
                check_same_data(dataset, run.world, options, run.note, with_content=not job.privacy.is_on)
        if data.test and not data.test_fingerprint:
            data = replace(data, test_fingerprint=self._name_of_validation_data(data.test, job))
        self._data = data  # type: ignore[assignment]
        return data

    def _name_of_validation_data(self, samples: TaskSamples, job: Job) -> str:
        """Best values count only under the same name. So they keep that of the checkpoint, unless they differ."""
        if isinstance(samples, TaskStream) and samples.is_divided:
            return "divided stream"  # its samples depend on the number of ranks
        name, earlier = str(len(samples)), str(self._saved_state.get("test_data", ""))
        is_same = earlier.partition("-")[0] == name
        if job.run.checks and not job.privacy.is_on and self._run.world.rank == 0:
            from hpctrain.checks.samples.torch_validation_check import ValidationCheck

            dataset = samples.reader.dataset
            held = dataset.examples if isinstance(samples, TaskStream) else dataset
            may_change = has_state(self._task) and not is_library(type(self._task).__module__)
            check = ValidationCheck(self._run, held, samples.reader, self._saved_state, may_change=may_change)
            self.validation_check = check
            self._run.services.append(check)
            name += check.digest.suffix
            is_same = is_same and not check.has_changed
        return self._ranks.once(lambda: earlier if is_same else name)

    def workload(self, job: Job, data: TaskData) -> AbstractContextManager[Workload]:
        """See `JobTask`."""
        from hpctrain.train.tasks.torch_task_workload import task_workload

        self._ranks.each(lambda: data.train.example)  # all fail together
        return task_workload(self._task, job, data.train, self._run.world)

    @contextmanager
    def trial(self, job: Job, data: TaskData, mesh: Mesh, expected: MeshStep) -> Iterator[tuple[TaskOnRank, Batch]]:
        """See `JobTask`. It has neither callbacks nor a scheduler."""
        from hpctrain.train.tasks.torch_task_workload import trial_task

        if isinstance(data.train, TaskStream):
            raise DataError("a trial would use up samples of the IterableDataset")
        with trial_task(self._task) as task, own_generators_kept(data.train.reader.dataset):
            other = copy(self)
            other._task = task
            part = other.divide(job, data, mesh, expected, is_trial=True)
            engine, loader = cast(TaskEngine, part.engine), cast(TaskLoader, part.train_loader)
            engine.repeats_batch = True
            yield part, self._ranks.each(lambda: loader.trial_batch(keeps_graph=engine.needs_batch_graph))
            close(part.engine.module)

    def divide(
        self, job: Job, data: TaskData, mesh: Mesh, expected: MeshStep | None, *, is_trial: bool = False
    ) -> TaskOnRank:
        """Also loads the model, the optimizers and the callbacks, if the run is continued."""
        run, task, ranks = self._run, self._task, self._ranks
        kind = kind_of(task)
        default = partial(optimizer_of, task, settings=job.optimizer, dtype=job.training.dtype)
        unfreezing = TaskUnfreezing(run, None if overrides(task, "optimizer") else default)
        if job.run.checks and not is_trial:
            from hpctrain.checks.samples.resumed_samples import ResumedSamples

            for dataset in data.indexed_by_user:
                ResumedSamples.of(run).add(dataset)

        def optimizer_for(module: torch.nn.Module, example: Any) -> tuple[Any, float]:
            optimizer, base_lr = optimizer_of(task, module, job.optimizer, job.training.dtype)
            self._choose_memory_format(module, optimizer, example, job, mesh)
            if not is_trial:
                unfreezing.before_distribute(module, optimizer)
            return optimizer, base_lr

        model = distribute_task(task, job, run, data.train, optimizer_for, expected, is_trial=is_trial)
        module, optimizer, synchronizer = model.module, model.optimizer, model.synchronizer
        plan = synchronizer.plan
        batch_size = job.training.batch_per_rank * plan.num_replicas or job.training.batch_size
        steps_per_epoch = num_batches(len(data.train), batch_size, job.data.drop_last)
        passes = costs = None
        is_divided = job.training.reproducible or job.parallel.balance == "measured"
        if overrides(task, "loader_options") and callable(task.loader_options) and not is_trial:
            passes, costs = ranks.each(
                lambda: task_sampling(
                    task, data.train, run, batch_size, job.data.drop_last, is_batch_divided=is_divided
                )
            )
        if (cost := kind.sample_cost()) and plan.num_replicas > 1:
            costs = SampleCosts(partial(cost, data.train.reader.dataset), None, takes_arrays=True)
        if passes:
            passes.agree(run.world)
            steps_per_epoch = passes.length or 0
        total_steps = job.training.max_steps or job.training.epochs * steps_per_epoch
        if total_steps > steps_per_epoch and not is_trial:
            # Only here, so that the copy takes its share of the memory that the model has left.
            for note in kind.keep_decoded(NodeStorage(run.world, job.data.decoded_copy)):
                run.note(note)
        scheduler = None if is_trial else ranks.each(lambda: task.schedule(optimizer, total_steps))
        callbacks = [] if is_trial else ranks.each(lambda: _callbacks_of(task))
        if model.batch_norm.refusal and not is_trial:
            callbacks.append(FewSamplesCheck(model.batch_norm.refusal))
        if scheduler is not None:
            callbacks.insert(0, ranks.each(lambda: SchedulerSteps(one_or_more(scheduler), optimizer, total_steps, run)))
        elif not is_trial and not groups_with_rate(optimizer) and job.schedule != type(job.schedule)():
            run.note("the section schedule has no effect: the optimizer of the task has no learning rate")
        if not is_trial:
            self._track(module, optimizer, callbacks, keeps_options=scheduler is None)

        tokens = None
        if not job.privacy.is_on:  # lengths would reveal samples
            tokens = ranks.each(lambda: TokenBatches.of(kind, job.training, plan))
        loader = partial(
            task_loader,
            run=run,
            plan=plan,
            max_steps=job.training.max_steps,
            batch_size=batch_size,
            seed=run.seed,
            shuffle=job.data.shuffle,
            order=job.data.order,
            num_parts=job.training.micro_batches if job.training.reproducible else 0,
            num_micro_batches=plan.accumulation.num_micro_batches,
            tokens=tokens,
        )
        train_loader: partial[Any] = partial(
            loader, costs=costs, drop_last=job.data.drop_last, has_equal_parts=not is_divided
        )
        if passes:
            train_loader = partial(SamplerLoader, passes=passes, costs=costs, **loader.keywords)
        num_replicas = replicas_of_rate(job.schedule, job.parallel, run, plan)
        of_settings: Callable[[int, int], float]
        of_settings = partial(learning_rate, job.schedule, model.base_lr, num_replicas=num_replicas)
        if not is_trial:
            of_settings = kind.adapted_rate(of_settings, run)
            for note in kind.model_notes:
                run.note(note)
        state = kind.checkpoint_entries()
        if model.frozen_base:
            state[FROZEN_BASE] = model.frozen_base
            run.tracked.constants = model.frozen_base["arrays"]
        has_own_schedule = scheduler is not None
        engine = TaskEngine(task, model, seed=run.seed, has_own_schedule=has_own_schedule)
        part = TaskOnRank(
            synchronizer=synchronizer,
            engine=engine,
            data=data,
            train_loader=_train_loader(train_loader, data.train, plan),
            test_loader=partial(_test_loader, partial(loader, has_equal_parts=not is_divided), data.test, plan),
            learning_rate=partial(next_rate, optimizer, None if has_own_schedule else of_settings),
            model_name=kind.model_name or f"{type(module).__name__} of {type(task).__name__}",
            numbers="float64" if job.training.dtype == "float64" else "torch",
            state=state,
            expected=model.expected,
            callbacks=callbacks,
            task=task,
        )
        has_user_callback = any(not type(callback).__module__.startswith("hpctrain.") for callback in callbacks)
        if (has_user_callback or unfreezing.saved) and not is_trial:
            part.unfreezing = unfreezing
            unfreezing.attach(part, engine, model)
        return part

    def _choose_memory_format(self, module: Any, optimizer: Any, example: Any, job: Job, mesh: Mesh) -> None:
        """Only if all code that gets the model can be tried: `view(-1)` and safetensors refuse channels_last."""
        task = self._task
        if self._returns_model or job.privacy.is_on or overrides(task, "step") or overrides(task, "callbacks"):
            return
        if why_not_standard(module, optimizer) or any(one.state for one in one_or_more(optimizer)):
            return
        settings = self._run.device, job.training, job.parallel, mesh
        if choose_memory_format(module, lambda: task.inputs(copied(example)), *settings):
            try:
                with generators_kept():
                    try_out(copy(task), module, example, job.training)
            except Exception:  # its loss or metrics need the usual format
                set_memory_format(module, torch.contiguous_format)

    def _track(self, module: Any, optimizer: Any, callbacks: Sequence[Callback], *, keeps_options: bool) -> None:
        """`keeps_options`: those of the optimizers are the ones of this start, which may have other settings."""
        options = [(group, _chosen_options(one, group)) for one in one_or_more(optimizer) for group in one.param_groups]
        self._run.tracked.add({"model": module})
        if keeps_options:
            following = [group for group in groups_with_rate(optimizer) if not is_set_by_task(group)]
            for group, chosen in options:
                if is_set_by_task(group):
                    chosen.pop("lr", None)
                group.update(chosen)
            watch_rates(following)
        others: dict[str, Any] = {"task": self._task}
        for callback in callbacks:
            name = type(callback).__name__
            others[name if name not in others else f"{name}_{len(others)}"] = callback
        self._run.tracked.add({name: thing for name, thing in others.items() if hasattr(thing, "state_dict")})


def _chosen_options(optimizer: Any, group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a group that are settings. Other people's optimizers also keep sums and counts there."""
    if IS_ADDED in group:
        return {}
    if type(optimizer).__module__.startswith(("torch.optim.", "hpctrain.")):
        return {**group}
    settings = ("lr_factor", "weight_decay", "momentum", "betas", "eps", "fused", "foreach", "capturable")
    return {name: group[name] for name in settings if name in group}


def _callbacks_of(task: Task) -> list[Callback]:
    callbacks = [*task.callbacks()]
    if others := [callback for callback in callbacks if not isinstance(callback, Callback)]:
        raise ModelError(
            f"callbacks() of the task {type(task).__name__} returned a {type(others[0]).__name__}: return objects "
            "whose class is derived from hpctrain.Callback"
        )
    return callbacks


def _train_loader(loader: Callable[..., TaskLoader], samples: TaskSamples, plan: Plan) -> TaskLoader:
    """A dedicated server gets no samples."""
    is_reader = plan.axes["data"].rank < plan.num_readers
    made = loader(samples, rank=plan.part_of_batch(plan.axes["data"])[0] * is_reader, size=plan.num_replicas)
    return (made if is_reader else made.without_samples()).for_training()


def _test_loader(
    loader: Callable[..., TaskLoader], samples: TaskSamples | None, plan: Plan, readers: Group
) -> TaskLoader | None:
    rank, size = plan.part_of_batch(readers)
    if samples and not isinstance(samples, TaskStream):  # a callback may have changed their number
        samples = replace(samples, length=len(samples.reader.dataset))
    return loader(samples, rank=rank, size=size) if samples else None
