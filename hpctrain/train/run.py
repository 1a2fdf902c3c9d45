"""One run of a job: creates everything, trains, and writes the result to the run directory."""

from __future__ import annotations

import contextlib
import io
import logging
import socket
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from hpctrain.comm.clocks import clock_offsets
from hpctrain.comm.trace_json import Trace, trace_json
from hpctrain.errors import CommunicationError, DeadlockError, HpctrainError, StoreUnavailableError
from hpctrain.job.record import JobRecord, record_content
from hpctrain.job.settings import Job
from hpctrain.job.unused import notes_on_unused
from hpctrain.launch.directory_lock import hold
from hpctrain.launch.environment_json import environment_facts
from hpctrain.launch.stage.staged import StagedCopies
from hpctrain.launch.startup import words
from hpctrain.launch.world import World
from hpctrain.resilience.fatal import end_for_lost_rank, end_world
from hpctrain.resilience.stop_request import StopRequest
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.train.build_trainer import build_trainer
from hpctrain.train.callbacks.callback import Callback
from hpctrain.train.callbacks.curves import Curves
from hpctrain.train.callbacks.exports import exports
from hpctrain.train.callbacks.metrics import Metrics
from hpctrain.train.callbacks.picture import write_picture
from hpctrain.train.callbacks.pipeline_grid import draw
from hpctrain.train.callbacks.progress import progress
from hpctrain.train.callbacks.rank_log import RankLog, log_file
from hpctrain.train.outage import GIVEN_UP, earlier_summary, without_progress
from hpctrain.train.resume import find_checkpoint, first_release_settings, resume
from hpctrain.train.summary import as_it_ended, make_summary, run_info
from hpctrain.train.timing.pipeline_bubble import find_bubble
from hpctrain.train.timing.step_timer import StepTimer
from hpctrain.whole_file import write_json, write_whole

log = logging.getLogger("hpctrain")


@dataclass
class Session:
    """The facts that are known of a run so far, to report a failure."""

    job: Job
    world: World
    staged: StagedCopies = field(default_factory=StagedCopies)
    record: JobRecord | None = None  # of the run that is continued
    notes: tuple[str, ...] = ()  # on the settings
    run_dir: RunDir | None = None
    owns_summary: bool = False  # whether a failure may overwrite summary.json
    callbacks: Sequence[Callback] = ()

    def note(self, message: str) -> None:
        """Pass a note for the user to all callbacks."""
        for callback in self.callbacks:
            callback.on_note(message)


def run_job(session: Session) -> str:
    """Run the job to its end; returns the status of the summary. All ranks."""
    group, startup = session.world.group, session.world.startup
    startup.end("import")
    with StopRequest() as stop, contextlib.ExitStack() as until_the_end:
        run_dir = session.run_dir = _open_run_dir(session, until_the_end)
        _start_watchdog(session, run_dir)
        startup.end("run_dir")
        trace = Trace() if session.job.run.trace else None
        timer = StepTimer(group.traffic, trace)
        asked = session.job
        checkpoint, notes = find_checkpoint(asked.run.resume, run_dir, group.comm)
        notes += (*session.notes, *notes_on_unused(asked))
        if checkpoint is not None:
            adapted = first_release_settings(asked.data, asked.optimizer, session.record, checkpoint, group.comm)
            asked = session.job = asked.model_copy(update=adapted)
        startup.end("resume")
        trainer = build_trainer(asked, session.world, session.staged, run_dir, stop, timer, session.note, checkpoint)
        session.job = asked.model_copy(update={"parallel": trainer.parallel})  # with what was chosen automatically
        if checkpoint is not None:
            notes += resume(trainer, checkpoint, changed=asked.data.changed, is_newest=asked.run.resume == "auto")
        startup.end("resume")
        session.owns_summary = True
        _describe(session, asked, run_dir, trainer.data.preparation)
        session.callbacks = trainer.callbacks = _callbacks(session, run_dir)
        startup.end("run_dir")
        notes = (*session.staged.notes, *trainer.notes, *trainer.data.report, *notes)
        info = run_info(asked.run.name, asked.model, trainer, session.world, run_dir, notes)
        if group.rank == 0:
            write_json(run_dir.begin, {**asdict(info), "run_dir": str(info.run_dir)})
        for callback in trainer.callbacks:
            callback.on_start(info)
        log.info("%s", info)
        log.info("startup %.2f s: %s", startup.total, words(startup.seconds))
        with np.errstate(over="ignore", invalid="ignore", divide="ignore"):  # reported once
            status = trainer.run()
        bubble = find_bubble(trainer.plan, session.job.parallel, timer.passes)
        summary = {"status": status, **make_summary(trainer, session.world, info, bubble)}
        if trace is not None:
            _write_trace(trace, session, run_dir)
        if steps := trainer.step_statistics.gather_steps(group):
            _write_arrays(run_dir.steps, steps)
        if group.rank == 0:
            if trainer.step == info.first_step and session.job.run.resume == "auto":
                summary = as_it_ended(run_dir, summary, session.note)
            write_json(run_dir.summary, summary)
        session.owns_summary = False
        for callback in trainer.callbacks:
            callback.on_end(summary)
        if bubble is not None and group.rank == 0 and session.job.run.curves:
            title = f"{info.name}   {info.mesh.partition(':')[0]}   {info.schedule}"
            write_picture(run_dir.pipeline, lambda: draw(bubble.planned, bubble.step, title), session.note)
        group.comm.idle_barrier()
        log.info("%s after step %d", status, trainer.step)
        return status


def _open_run_dir(session: Session, until_the_end: contextlib.ExitStack) -> RunDir:
    """Rank 0 creates the directory, and locks it until the end; every rank opens its log."""
    group = session.world.group
    mine = RunDir.open(session.job.run) if group.rank == 0 else None
    if mine is not None:
        until_the_end.enter_context(hold(mine.path, "wait for its end, or give this job another run.dir"))
    run_dir = next(opened for opened in group.comm.gather_objects(mine) if opened is not None)
    log.addHandler(log_file(run_dir.rank_log(group.rank)))
    log.setLevel(logging.INFO)
    log.info("rank %d of %d on %s", group.rank, group.size, socket.gethostname())
    return run_dir


def _start_watchdog(session: Session, run_dir: RunDir) -> None:
    """Record the calls of this rank in the run directory, and start the stall watch. All ranks."""
    world, settings = session.world, session.job.comm

    def after(stall: CommunicationError) -> None:
        log.error("%s", stall)
        if settings.stall_action == "stop" or isinstance(stall, DeadlockError):
            write_failure(session, stall)
            end_world(stall, world.comm, run_dir.rank_log(world.group.rank))

    def after_loss(loss: CommunicationError) -> None:
        write_failure(session, loss)
        log.error("%s", loss)
        end_for_lost_rank(loss, world.comm)

    world.watchdog.watch_peers(world.group.node_comm, after_loss)
    try:
        world.watchdog.recorder.record_to(run_dir.flight(world.group.rank))
    except OSError as error:
        log.warning("no flight record: %s", error)
    world.watchdog.watch_stalls(world.comm, settings.stall_seconds, after, run_dir.stalls)
    if settings.check:
        world.group.check_calls()


def write_failure(session: Session, error: BaseException) -> dict[str, Any]:
    """Write to summary.json that the run failed, if possible; returns its content. Any rank, any thread.

    The results of an earlier run in this directory are kept until this run has continued it.
    """
    group = session.world.group
    summary = {
        "status": "failed",
        "error": f"rank {group.rank}: {type(error).__name__}: {error}",
        "world_size": group.size,
        "num_nodes": group.num_nodes,
        "strategy": session.job.parallel.strategy,
    }
    if session.run_dir is None:
        return summary
    writes = session.owns_summary or not session.run_dir.summary.exists()
    if isinstance(error, StoreUnavailableError):  # one rank counts this start
        before = earlier_summary(session.run_dir)
        summary = without_progress(before, summary)
        error.args = (f"{error}. {GIVEN_UP if summary['status'] == 'failed' else 'Start the job again later'}",)
        writes = group.rank == 0 and (writes or before.get("status") != "completed")
    if writes:
        log.error("failed: %s", summary["error"])  # first: it tells `watch` that the summary is of this start
        try:
            write_json(session.run_dir.summary, summary)
        except HpctrainError as another:  # e.g. a full disk: the first error is the one to report
            log.error("%s", another)
    return summary


def _write_arrays(path: Path, arrays: Mapping[str, np.ndarray]) -> None:
    content = io.BytesIO()
    np.savez(content, **arrays)  # type: ignore[arg-type]
    write_whole(path, content.getvalue())


def _describe(session: Session, asked: Job, run_dir: RunDir, data: Mapping[str, np.ndarray]) -> None:
    """Write the settings, the environment and the preparation of the data to the run directory."""
    facts = environment_facts(session.world.group.comm, session.world.launcher)
    if session.world.group.rank == 0:
        write_json(run_dir.job, record_content(session.job, asked))
        write_json(run_dir.environment, facts)
        _write_arrays(run_dir.preparation, data)


def _callbacks(session: Session, run_dir: RunDir) -> Sequence[Callback]:
    """The callbacks of rank 0; none on others.

    Curves come last: a preempted job may be killed before they are drawn.
    """
    if session.world.group.rank:
        return ()
    run = session.job.run
    console = progress(run.progress, run.log_every)
    metrics = Metrics(run_dir.metrics, run.log_every)
    others = exports(run, session.job.model_dump(), run_dir, session.note)
    curves = [Curves(run_dir.metrics, run_dir.curves, note=session.note)] if run.curves else []
    return (metrics, console, RankLog(log), *others, *curves)


def _write_trace(trace: Trace, session: Session, run_dir: RunDir) -> None:
    group = session.world.group
    sections = group.comm.gather_objects(trace.sections)
    offsets = clock_offsets(group.comm, group.topology.nodes)
    if group.rank == 0:
        write_json(run_dir.trace, trace_json(sections, offsets))
