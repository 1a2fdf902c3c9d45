"""`FactoryJob`: the module of `model.factory` is trained as that of a task, on the data of a built-in job."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from torch import nn

from hpctrain.collectives.group import Group
from hpctrain.data.loader import Loader
from hpctrain.data.open import OpenedData
from hpctrain.errors import SettingsError
from hpctrain.job.settings import Job
from hpctrain.layout.mesh import Mesh
from hpctrain.parallel.distribute import close
from hpctrain.parallel.plan import schedule_of
from hpctrain.torch_support.torch_uncompiled import leave_compiler_unloaded
from hpctrain.train.batch_norm import holds_ranges, refuse_sorted_parts
from hpctrain.train.forecast.workload import Workload
from hpctrain.train.job_task import TaskOnRank
from hpctrain.train.tasks.built_in_task import BuiltInTask
from hpctrain.train.tasks.torch_distribute_task import distribute_task
from hpctrain.train.tasks.torch_factory_task import FactoryEngine, FactoryTask
from hpctrain.train.tasks.torch_task_model import optimizer_of

if TYPE_CHECKING:
    from hpctrain.costs.mesh_step import MeshStep

_CHECKED_EPOCHS = 4


def factory_workload(job: Job, data: OpenedData, group: Group) -> AbstractContextManager[Workload]:
    """Context in which forecasts may time the model."""
    from hpctrain.train.tasks.torch_task_workload import task_workload

    leave_compiler_unloaded()
    task = FactoryTask(job.model, job.training, job.loss, data)
    return task_workload(task, job, task, group)


def _check_last_batches(job: Job, loader: Loader, *, is_shared: bool) -> None:
    """Raise SettingsError if BatchNorm gets a single sample. With a shard of a table, that depends on the epoch."""
    training, per_epoch = job.training, loader.batches_per_epoch
    num_epochs = training.max_steps // per_epoch if training.max_steps else training.epochs
    for epoch in range(min(num_epochs, 1 if training.early_stopping else _CHECKED_EPOCHS)):
        last = loader.epoch(epoch, per_epoch - 1, per_epoch)
        if [batch.global_size if is_shared else len(batch) for batch in last] == [1]:
            raise SettingsError(
                "the last batch of an epoch gives a rank a single sample, on which the model's BatchNorm cannot train: "
                "set data.drop_last=true, or use another batch size"
            )


_KEEP_ROWS = (nn.Sequential, nn.Linear, nn.Dropout, nn.Flatten, nn.Identity)


class FactoryJob(BuiltInTask):
    """Implements `JobTask`. Its data, loaders and checkpoints are those of its base."""

    def workload(self, job: Job, data: OpenedData) -> AbstractContextManager[Workload]:
        """See `JobTask`."""
        return self._run.session.world.ranks.each(lambda: factory_workload(job, data, self._run.world))

    def _close(self, part: TaskOnRank) -> None:
        close(part.engine.module)

    def divide(
        self, job: Job, data: OpenedData, mesh: Mesh, expected: MeshStep | None, *, is_trial: bool = False
    ) -> TaskOnRank:
        """See `JobTask`."""
        run, ranks = self._run, self._run.session.world.ranks
        task = ranks.each(lambda: FactoryTask(job.model, job.training, job.loss, data))
        job, state = self._with_saved_cut(job, mesh.axes["pipeline"])
        leave_compiler_unloaded()

        def optimizer_for(module: Any, _: Any) -> tuple[Any, float]:
            self._choose_memory_format(module, job, data, mesh)
            return optimizer_of(task, module, job.optimizer, job.training.dtype)

        model = distribute_task(task, job, run, task, optimizer_for, expected, is_trial=is_trial)
        engine = FactoryEngine(task, model, seed=job.run.seed)
        if not (model.synchronizer.division.has_stage or run.privacy):  # micro-batches are added as in built-in models
            ranks.each(lambda: engine.prepare_backward(model.synchronizer.plan.num_passes, in_halves=False))
        part = self._with_loaders(job, data, model.synchronizer, engine, state)
        has_rows = len(data.train.sample_shape) == 1 and not data.train.chunks and mesh.size == mesh.axes["data"]
        is_new = not (is_trial or run.checkpoint or run.privacy)
        if is_new and has_rows and _needs_two_rows(model.module):
            ranks.each(lambda: _check_last_batches(job, part.train_loader, is_shared=model.batch_norm.is_shared))
        if is_new and model.batch_norm.obstacle and holds_ranges(job) and data.train.targets.classes is not None:
            replicas = model.synchronizer.plan.axes["data"]
            refuse_sorted_parts(part.train_loader, data.train.targets.outputs, replicas, model.batch_norm.obstacle)
        return replace(part, expected=model.expected)

    def _with_saved_cut(self, job: Job, num_stages: int) -> tuple[Job, Mapping[str, Any]]:
        """Version 0.1 chose the cut by timing. Its runs keep it, because the state of single ranks depends on it."""
        checkpoint = self._run.checkpoint
        ends = checkpoint.state.get("chunk_ends", ()) if checkpoint else ()
        num_chunks = schedule_of(job.parallel, num_stages, num_stages).placement.num_chunks
        if job.parallel.cut != "auto" or len(ends) != num_chunks:
            return job, {}
        parallel = job.parallel.model_copy(update={"cut": ends[:-1]})
        return job.model_copy(update={"parallel": parallel}), {"chunk_ends": ends}


def _needs_two_rows(model: nn.Module) -> bool:
    """Whether it certainly cannot train on one row of a table. Code of the user may reshape that, or treat it apart."""
    for layer in model.modules():
        if type(layer) is nn.BatchNorm1d and layer.training:
            return True
        if not (type(layer) in _KEEP_ROWS or type(layer).__module__ == nn.ReLU.__module__):
            break
    return False
