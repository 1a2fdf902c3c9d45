"""One run of a job: creates everything, trains, and writes the result to the run directory."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.checkpoint.frozen_base import keep_copy
from hpctrain.checkpoint.manifest import FROZEN_BASE
from hpctrain.data.fingerprint import notes_on_comparison
from hpctrain.errors import ModelError
from hpctrain.job.cuda_graph import describe_replay
from hpctrain.job.record import record_content
from hpctrain.job.run_settings import RunSettings
from hpctrain.job.settings import Job
from hpctrain.job.unused import notes_on_unused
from hpctrain.launch.environment import set_cupy_tf32
from hpctrain.launch.world import World
from hpctrain.run.deterministic import deterministic_algorithms
from hpctrain.run.reporters.picture import write_picture
from hpctrain.run.reporters.pipeline_grid import draw
from hpctrain.run.run import Run
from hpctrain.run.start.loaded_job import LoadedJob
from hpctrain.run.tf32 import using_tf32
from hpctrain.run.timing.pipeline_bubble import find_bubble
from hpctrain.train.build_trainer import build_trainer
from hpctrain.train.forecast.memory_check import explained
from hpctrain.train.recorded_survey import survey_of_run
from hpctrain.train.resume import (
    check_same_task,
    explaining_other_engine,
    first_release_settings,
    resume,
    with_order_of,
)
from hpctrain.train.summary import job_summary, run_info
from hpctrain.train.trainer import Trainer

if TYPE_CHECKING:
    from hpctrain.services.stage.staged import StagedCopies
    from hpctrain.train.task import Task


def run_of(job: Job, world: World) -> Run:
    """The run of a job, for `run_job`."""
    run = Run.of_job(world, RunSettings.of_job(job))
    run.session.strategy = job.parallel.strategy
    return run


def run_job(run: Run, loaded: LoadedJob, staged: StagedCopies | None = None, task: Task | None = None) -> Trainer:
    """Run the job to its end, or until it is stopped: `run.summary` says which. All ranks.

    `task`: in place of the result of `task.factory`. A failure is written to the run directory, and raised.
    """
    run.loaded = run.session.world.ranks.once(lambda: loaded)  # other ranks may see older files
    if loaded.job.model.engine == "cupy" and loaded.job.training.tf32 != "auto":
        set_cupy_tf32(loaded.job.training.tf32)
    try:
        with run:
            try:
                with _algorithms_of(loaded.job):
                    return _train(run, loaded, staged, task)
            except BaseException as raised:
                failure = explained(_explain_batch_norm(raised), loaded.job, run.world.rank)
                run.reports.fail(failure)  # while the directory is locked, and signals are caught
                raise failure from failure.__cause__
    except BaseException as failure:
        run.reports.fail(failure)
        raise


def _explain_batch_norm(error: BaseException) -> BaseException:
    if not (isinstance(error, ValueError) and "more than 1 value per channel" in str(error)):
        return error
    return ModelError(
        "a BatchNorm got a single sample in training: give each rank at least two for each micro-batch, and set "
        "data.drop_last=true if the last batch of an epoch has fewer. If ranks hold parts of a large table, their "
        "parts of a batch vary: set data.partition=batch, or model.sync_batch_norm=true"
    )


def _algorithms_of(job: Job) -> AbstractContextManager[None]:
    return deterministic_algorithms() if job.training.deterministic and job.model.engine == "torch" else nullcontext()


def _train(run: Run, loaded: LoadedJob, staged: StagedCopies | None, task: Task | None) -> Trainer:
    # Build the trainer, with the settings that the checkpoint needs.
    asked, checkpoint = loaded.job, run.checkpoint
    notes = (*loaded.notes, *notes_on_unused(asked))
    if checkpoint is not None:
        asked = asked.model_copy(update={"data": with_order_of(asked.data, checkpoint)})
        adapted = first_release_settings(asked.data, asked.optimizer, loaded.record, checkpoint, run.world.comm)
        asked = asked.model_copy(update=adapted)
    run.startup.end("resume")
    survey = survey_of_run(run, staged)
    with nullcontext() if asked.privacy.is_on else survey.in_use():  # its counts and statistics have no noise
        trainer = build_trainer(asked, run, staged, task)
    of_data = () if asked.privacy.is_on else trainer.data.report
    run.session.notes.add([*notes, *trainer.notes, *of_data])  # for the summary of a failure before the header
    notes += survey.notes()
    if checkpoint is not None and asked.data.path and not survey.notes():
        notes += notes_on_comparison(checkpoint.state.get("data", {}), trainer.data.fingerprint)
    job = asked.model_copy(update={"parallel": trainer.parallel})  # with what was chosen automatically
    if pretrained := trainer.state.get("pretrained"):  # the record names the commit, because a branch moves
        job = job.model_copy(update={"model": job.model.model_copy(update={"revision": pretrained["commit"]})})
    run.session.strategy = job.parallel.strategy

    # Load the state from which it starts.
    if checkpoint is not None:
        start = run.loaded.start
        notes += check_same_task(run.loaded, trainer, checkpoint)
        only_evaluates = start.has_saved and checkpoint.step >= trainer.total_steps
        is_newest = only_evaluates or not start.loads_other_run
        with explaining_other_engine(run.loaded, checkpoint):
            notes += resume(trainer, checkpoint, changed=job.data.changed, is_newest=is_newest)
    elif job.training.initial_weights:
        from hpctrain.train.initial_weights import load_initial_weights

        model = trainer.synchronizer, trainer.engine.module
        notes += (load_initial_weights(job.training, *model, trainer.state),)
    if run.privacy:
        from hpctrain.train.torch_private_job import make_private

        make_private(trainer, job)
    if job.checkpoint.keep_base and FROZEN_BASE in trainer.state:
        keep_copy(trainer.state[FROZEN_BASE], run.dir, run.session.world.ranks)
    run.startup.end("resume")

    # Record the job, and show the header.
    run.reports.describe(
        record_content(job, asked, run.loaded.job_file),
        trainer.data.preparation,
        b"" if run.world.rank else survey.content(),
    )
    staging_notes = staged.notes if staged else ()
    info = run_info(trainer, (*staging_notes, *trainer.notes, *of_data, *notes))
    if trainer.engine.device != "cpu":
        info = replace(info, cuda_graph=describe_replay(job, trainer.plan.is_plain, trainer.plan.num_passes))
    run.reports.begin(info)
    for service in run.services:
        service.before_steps()

    # Train. TF32 begins after the checks of the model, which compare more digits than it has.
    sets_tf32 = job.training.tf32 != "auto" and job.model.engine == "torch" and trainer.engine.device != "cpu"
    arithmetic = using_tf32(job.training.tf32 is True) if sets_tf32 else nullcontext()
    algorithms = _algorithms_of(job)  # again, because the module of a task may have set cudnn.benchmark
    with arithmetic, algorithms, np.errstate(over="ignore", invalid="ignore", divide="ignore"):  # reported once
        status = trainer.fit()

    # Write the summary and the pictures.
    bubble = None if run.quick_stop else find_bubble(trainer.plan, job.parallel, run.timer.passes)

    def draw_pipeline() -> None:
        if bubble is not None and job.run.curves:
            title = f"{info.name}   {info.mesh.partition(':')[0]}   {info.schedule}"
            write_picture(run.run_dir.pipeline, lambda: draw(bubble.planned, bubble.step, title), run.note)

    run.reports.end(status, job_summary(trainer, info.first_step, bubble), draw_pipeline)
    return trainer
