"""Creates the trainer of a job, step by step: its task, the data, the strategy, and the part of this rank."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from hpctrain.checkpoint.state import CheckpointState
from hpctrain.collectives.group import Group
from hpctrain.comm.solo import Solo
from hpctrain.data.description import NO_VALIDATION
from hpctrain.job.composition import check_composition
from hpctrain.job.settings import Job
from hpctrain.launch.host import bfloat16_instructions
from hpctrain.parallel.plan import Plan
from hpctrain.run.run import Run
from hpctrain.run.tf32 import leaves_tensor_cores_idle
from hpctrain.train.build_model import BuiltInWorkload, model_takes_ids
from hpctrain.train.canary.of_job import canary_of
from hpctrain.train.data_advice import DataWaits
from hpctrain.train.engines.build_engine import import_library
from hpctrain.train.engines.engine import Engine
from hpctrain.train.forecast.memory_check import check_threads
from hpctrain.train.forecast.workload import Workload
from hpctrain.train.job_data import JobData
from hpctrain.train.job_task import JobTask
from hpctrain.train.own_chunks import what_needs_alike_ranks
from hpctrain.train.rate_factor import note_on_rate, replicas_of_rate
from hpctrain.train.resume import position_keys
from hpctrain.train.scores.score import Scorer
from hpctrain.train.small_products import keep_torch_if_small
from hpctrain.train.task import Task
from hpctrain.train.task_kind import kind_of
from hpctrain.train.tasks.built_in_task import BuiltInTask
from hpctrain.train.trainer import Trainer

if TYPE_CHECKING:
    from hpctrain.services.stage.staged import StagedCopies

_WEIGHTS_FOR_ADVICE = 10**6  # the step of a smaller model is mostly not matrix products


def build_trainer(job: Job, run: Run, staged: StagedCopies | None = None, own: Task | None = None) -> Trainer:
    """The trainer of a job, before `resume`. All ranks.

    `own`: in place of the result of `task.factory`. Raises, on every rank, DataError, MeshError, SettingsError and
    EnvironmentProblem.
    """
    group, before = run.world, run.checkpoint.state if run.checkpoint else {}
    is_auto = job.parallel.strategy == "auto"
    job, notes = _with_earlier_choice(job, group, before) if is_auto else (job, [])

    # The mesh: settings that do not fit the ranks are refused before anything is read or imported.
    mesh = Plan.fit(job.parallel, group.size, group.topology.nodes)
    if job.parallel.strategy == "auto":
        from hpctrain.train.forecast.strategy_candidates import Candidates

        Candidates(job, group.size, group.local_size).on_its_mesh()

    # The data, and the library. Its import takes a different time on each rank, but all fail together.
    task = job_task(job, run, staged, own)
    data: Any = task.open_data(job, mesh)
    run.startup.end("data")
    import_engine(job, run)
    if job.model.engine == "torch":  # after the data, so that their checksums do not depend on this setting
        run.use_kernels(is_reproducible=job.training.reproducible)

    # The strategy, if it is left to a forecast.
    expected, timed = None, dict[str, float]()
    if job.parallel.strategy == "auto":
        from hpctrain.train.forecast.auto_strategy import choose_strategy

        choice = choose_strategy(job, run, task, data, mesh)
        job, expected, timed, notes = choice.taken.job, choice.taken.step, {**choice.timed}, [str(choice)]
        if mesh != (mesh := Plan.fit(job.parallel, group.size)):
            del data  # its decoded copy would leave no room for the next
            data = task.open_data(job, mesh)

    part = task.divide(job, data, mesh, expected)
    plan, batch_size = part.synchronizer.plan, part.train_loader.batch_size
    if job.model.engine == "torch":
        keep_torch_if_small(part.engine.module.parameters(), plan, batch_size)

    # What a checkpoint says about this run.
    state = {
        "world_size": group.size,
        "strategy": job.parallel.strategy,
        "data": {**part.data.fingerprint},
        "test_data": part.data.test_fingerprint,
        **position_keys(job.data, job.run.seed, job.optimizer.name, batch_size, len(part.data.train)),
        **part.state,
        **({"chosen": {"num_nodes": group.num_nodes, **job.parallel.model_dump(mode="json")}} if is_auto else {}),
    }
    if job.schedule.scale_lr == "linear":
        state["replicas_of_rate"] = num_replicas = replicas_of_rate(job.schedule, job.parallel, run, plan)
        notes += note_on_rate(num_replicas, plan)
    if lanes := part.train_loader.lanes:
        state |= {"lanes": lanes.checksum, "chunk_order": job.data.chunk_order}
        model = None if part.engine.batch_norm.is_shared else getattr(part.engine, "module", None)
        notes += data.train.chunks.notes(plan.num_replicas, what_needs_alike_ranks(job.parallel, model))
    scorer = Scorer(part, job, run.note)
    canary = None
    if job.has_canary:
        canary = canary_of(part, part.data, job.task, job.model, is_private=job.privacy.is_on, batch_size=batch_size)
    run.reports.find_device_path(part.synchronizer)
    run.startup.end("model")
    balance = None
    if job.parallel.balance == "measured":
        from hpctrain.train.balance import Balance

        balance = Balance(plan, part.train_loader, batch_size, run.timer)
    may_have_workers = not (job.has_task and job.data.order == "chunks")
    return Trainer(
        run=run,
        training=job.training,
        learning_rate=part.learning_rate,
        parallel=job.parallel,
        synchronizer=part.synchronizer,
        engine=part.engine,
        data=part.data,
        train_loader=part.train_loader,
        test_loader=part.test_loader,
        batch_size=batch_size,
        state=state,
        model_state=part.model_state,
        model_name=part.model_name,
        numbers=part.numbers,
        data_rows=_data_rows(job, part.data),
        has_own_model=job.has_own_model,
        scorer=scorer,
        canary=canary,
        expected=part.expected,
        trial_steps=timed,
        notes=(*plan.notes, *notes, *part.notes, *scorer.notes, *_unused_arithmetic(job, part.engine)),
        balance=balance,
        retries=part.retries,
        callbacks=part.callbacks,
        unfreezing=part.unfreezing,
        schedule=job.schedule,
        keep_samples=part.keep_samples,
        free_stored_samples=part.free_stored_samples,
        data_waits=DataWaits(run.session.world, job.data.workers, run.note) if may_have_workers else None,
    )


def workload_alone(job: Job) -> AbstractContextManager[Workload]:
    """For a forecast by a process without other ranks. Raises the same errors as the job."""
    import_library(job.model.engine)
    if job.has_task:
        from hpctrain.train.tasks.torch_task_workload import task_workload_alone

        return task_workload_alone(job)
    data = replace(JobData.of(job), takes_ids=partial(model_takes_ids, job)).open_alone()
    if job.has_own_module:
        from hpctrain.train.tasks.torch_factory_job import factory_workload

        return factory_workload(job, data, Group(Solo()))
    return nullcontext(BuiltInWorkload(job, data, Group(Solo())))


def _data_rows(job: Job, data: Any) -> tuple[str, str]:
    """What is done to the inputs of the `TrainingData`, and where their validation samples come from."""
    if not job.has_task:
        return data.inputs, data.validation
    settings, inputs = job.data, "as the task prepares them"
    if job.task.factory:
        inputs, validation = "as the task's datasets() gives them", "the second data set of the task's datasets()"
    elif path := settings.test_path or kind_of(data.task).found_test_path:
        validation = path
    elif settings.test_select:
        validation = "the part of the data that data.test_select names"
    else:
        validation = (
            f"held out from the data (data.split={settings.split}, data.test_fraction={settings.test_fraction:g})"
        )
    return inputs, NO_VALIDATION if data.test is None else validation


def _unused_arithmetic(job: Job, engine: Engine) -> list[str]:
    """A note, if the device has faster arithmetic that the job could use, but does not."""
    if job.training.precision != "full" or job.model.engine != "torch" or job.privacy.is_on:
        return []
    mixed = job.model_copy(update={"training": job.training.model_copy(update={"precision": "bf16_mixed"})})
    may_mix = not any(check_composition(mixed))
    if engine.device != "cpu":
        if job.training.tf32 != "auto" or not leaves_tensor_cores_idle([engine.module]):
            return []
        settings = "training.precision=bf16_mixed or training.tf32=true" if may_mix else "training.tf32=true"
        return [f"float32 matrix products do not use this GPU's tensor cores: they are faster with {settings}"]
    instructions = bfloat16_instructions()
    sizes = [weights.numel() for weights in engine.module.parameters() if weights.dtype.itemsize > 2]
    if not (instructions and may_mix) or sum(sizes) < _WEIGHTS_FOR_ADVICE:
        return []
    return [f"this processor has {instructions}: the model may train faster with training.precision=bf16_mixed"]


def job_task(job: Job, run: Run, staged: StagedCopies | None, own: Task | None) -> JobTask:
    """Return what creates the data and the model of a job. All ranks."""
    if not job.has_own_module:
        return BuiltInTask(job, run, staged)
    import_engine(job, run)
    if not job.has_task:
        from hpctrain.train.tasks.torch_factory_job import FactoryJob

        return FactoryJob(job, run, staged)
    from hpctrain.train.tasks.torch_user_task import UserTask

    if staged:
        job = job.model_copy(update={"data": staged.data(job.data)})
    return UserTask(job, run, own)


def import_engine(job: Job, run: Run) -> None:
    """Import the library that computes, and choose its device. All ranks."""
    ranks = run.session.world.ranks
    ranks.each(lambda: check_threads(job.run.threads, job.model.engine))
    ranks.each(lambda: import_library(job.model.engine))
    ranks.each(lambda: run.compute_with(job.model.engine))
    run.startup.end("import")


def _with_earlier_choice(job: Job, group: Group, before: CheckpointState) -> tuple[Job, list[str]]:
    """The job with the strategy that the continued run chose, if that had the same ranks and nodes; and a note."""
    from hpctrain.train.forecast.strategy_candidates import chosen_before, in_words

    chosen = {**before.get("chosen", {})}
    is_same_world = (before.get("world_size"), chosen.pop("num_nodes", None)) == (group.size, group.num_nodes)
    if not is_same_world or not (kept := chosen_before(job, chosen)):
        return job, []
    return kept, [
        f"parallel.strategy=auto keeps the earlier choice of this run, {in_words(kept.parallel)}, because another "
        "one would change its results; to change it, set parallel.strategy"
    ]
