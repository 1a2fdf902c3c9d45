"""Creates and distributes the module of a user: that of a `hpctrain.Task`, or that of `model.factory`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from hpctrain.job.settings import Job
from hpctrain.model_parallel.torch_user_module import required_placements
from hpctrain.nn.torch_dropout import allow_masks_by_pass
from hpctrain.parallel.adapters.torch_sync_batch_norm import share_statistics
from hpctrain.parallel.distribute import distribute_with
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.run import Run
from hpctrain.torch_support.tracing.torch_pytree import is_tensor
from hpctrain.train.engines.build_engine import check_lr_factors
from hpctrain.train.engines.torch_compile import compile_in_place
from hpctrain.train.forecast.memory_check import agreed_room, size_check
from hpctrain.train.micro_batches import num_accumulated
from hpctrain.train.task import Task, overrides
from hpctrain.train.task_kind import kind_of
from hpctrain.train.tasks.torch_batch_copy import copied
from hpctrain.train.tasks.torch_batch_norm import batch_norm_of
from hpctrain.train.tasks.torch_task_engine import TaskModel, on_device
from hpctrain.train.tasks.torch_task_model import (
    backbones_in_evaluation_mode,
    checked_inputs,
    create_module,
    try_out_job,
)
from hpctrain.train.tasks.torch_task_samples import FirstSamples

if TYPE_CHECKING:
    from hpctrain.costs.mesh_step import MeshStep


def distribute_task(
    task: Task,
    job: Job,
    run: Run,
    samples: FirstSamples,
    optimizer_for: Callable[[torch.nn.Module, Any], tuple[Any, float]],
    expected: MeshStep | None,
    *,
    is_trial: bool,
) -> TaskModel:
    """All ranks; raises InputError on all.

    `optimizer_for`: gets the whole module and an example batch, chooses the memory format, and returns the result of
    `optimizer_of`. `expected`: see `JobTask.divide`.
    """
    ranks = run.session.world.ranks
    mesh = Plan.fit(job.parallel, run.world.size)
    device = ranks.each(lambda: run.device)
    prepare = partial(on_device, device=device, in_float64=job.training.dtype == "float64")
    is_divided = mesh.axes["pipeline"] * mesh.axes["tensor"] > 1
    fits = size_check(job, samples, mesh, agreed_room(job.parallel, run.world, run.checkpoint))
    if expected is None and job.run.forecast:
        from hpctrain.train.forecast.step_forecast import forecast_on_rank_0
        from hpctrain.train.tasks.torch_task_workload import task_workload

        ranks.each(lambda: samples.example)  # all fail together
        with task_workload(task, job, samples, run.world) as workload:
            expected = forecast_on_rank_0(job, workload, fits)
    has_base = bool(job.model.pretrained and job.model.lora)
    deferred = is_divided or job.parallel.shard == "parameters" or (has_base and job.training.precision != "full")
    module = ranks.each(
        lambda: create_module(
            task,
            job.run.seed,
            job.training.dtype,
            device,
            deferred=deferred,
            size_check=fits,
        )
    )
    if job.model.factory and not is_trial:
        for name in [*backbones_in_evaluation_mode(module)][:1]:
            run.note(f'"{name}" stays in evaluation mode, as model.factory has returned it')
    frozen_base = kind_of(task).hold_constants(module, job, run, is_trial=is_trial)
    if mesh.axes["tensor"] > 1:
        ranks.each(lambda: required_placements(module, mesh.axes["tensor"]))
    example = ranks.each(lambda: prepare(copied(samples.example.collated)))
    inputs = ranks.each(lambda: checked_inputs(task, example, job) if is_divided or mesh.axes["domain"] > 1 else ())
    # After `checked_inputs`: the checks of a mesh take single samples out of a padded batch.
    levers = kind_of(task).prepare_model(module, example, job)
    terms = ranks.each(lambda: try_out_job(task, module, job, samples, prepare, mesh.axes["data"]))
    if terms.changes_data and terms.has_begun_twice and not is_trial:
        run.note("step() changes a Dataset, and its trial has begun twice, because it takes a derivative")
    if terms.constant_terms and not is_trial:
        run.note(
            f'step() returns "{terms.constant_terms[0]}" without a gradient, but with a value for each sample, so it '
            "is added to the loss. If it is only a result for metrics(), return a pair: loss, {name: result}"
        )
    optimizer, base_lr = ranks.each(lambda: optimizer_for(module, example))
    check_lr_factors(job.optimizer.lr_factors, module, ranks)
    accumulate = num_accumulated(job.training, run.world.size, len(samples))
    training = job.training.model_copy(update={"accumulate": accumulate})
    choose = partial(batch_norm_of, module, job, mesh.axes["data"], len(samples), may_thaw=overrides(task, "callbacks"))
    batch_norm, shared_norms = ranks.each(choose)
    share_statistics(shared_norms)
    synchronizer = distribute_with(
        module,
        optimizer,
        run.world,
        (job.parallel, training, job.comm, run.seed),
        example_inputs=(inputs,) if is_tensor(inputs) else inputs,
        warn=(lambda text: None) if is_trial else run.note,
    )
    if job.allows_masks_by_pass:
        allow_masks_by_pass(module)
    if job.training.compile:
        ranks.each(lambda: compile_in_place([module], is_sharded=job.parallel.shard == "parameters"))
    training = training.model_copy(update={"checkpoint_activations": False})  # its blocks stay wrapped
    settings = job.parallel, training, job.comm, run.seed

    def again() -> Synchronizer:
        share_statistics(shared_norms)
        return distribute_with(module, optimizer, run.world, settings, warn=run.note)

    return TaskModel(
        module, optimizer, base_lr, synchronizer, terms, prepare, expected, again, levers, frozen_base, batch_norm
    )
