"""`Session`: one start of a run in its directory: the lock, the logs, the watchdog, and the record of a failure."""

from __future__ import annotations

import logging
import socket
from contextlib import ExitStack, suppress
from typing import Any

from hpctrain.base.fresh_files import afresh
from hpctrain.base.whole_file import write_json
from hpctrain.errors import (
    CommunicationError,
    DeadlockError,
    HpctrainError,
    InputError,
    SharedMemoryError,
    StoreUnavailableError,
)
from hpctrain.job.data_access import kept_access, new_access
from hpctrain.job.run_settings import RunSettings
from hpctrain.launch.directory_lock import hold
from hpctrain.launch.supervision import tell_failure
from hpctrain.launch.world import World
from hpctrain.resilience.fatal import end_for_lost_rank, end_world, exit_code
from hpctrain.resilience.node_flights import NodeFlights, is_on_local_disk
from hpctrain.run.note_history import NoteHistory
from hpctrain.run.outage import GIVEN_UP, earlier_summary, without_progress
from hpctrain.run.reporters.rank_log import HeldLog, log_file
from hpctrain.run.start.decision import check_unchanged
from hpctrain.run.start.evidence import read_evidence
from hpctrain.run.start.loaded_job import LoadedJob
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.access import Access

log = logging.getLogger("hpctrain")


def _access_of(loaded: LoadedJob) -> Access:
    start = loaded.start
    if start.run and start.keeps_history and (record := RunDir(start.run.path).job).exists():
        return kept_access(loaded.job, [start.run.path, record])
    return new_access(loaded.job)


def _hand_to_group(run_dir: RunDir, access: Access) -> None:
    with suppress(OSError):  # it must not hide the result of the run
        run_dir.restrict(access)


class Session:
    """The facts that are known of a run so far, to report a failure.

    Attributes:
        run_dir, access: from `open` on.
        strategy, notes: for the summary of a failure.
        owns_summary: whether a failure may overwrite summary.json.
    """

    def __init__(self, world: World, run_dir: RunDir | None = None) -> None:
        self.world, self.run_dir = world, run_dir
        self.access = Access()
        self.strategy = ""
        self.notes = NoteHistory()
        self.owns_summary = False
        self._is_first = True
        self._first_job = ""
        self._flights: NodeFlights | None = None

    def open(
        self, settings: RunSettings, loaded: LoadedJob, until_the_end: ExitStack, *, is_absolute: bool = False
    ) -> RunDir:
        """Rank 0 creates the directory, and locks it; every rank opens its log, and starts its watchdog. All ranks.

        `is_absolute`: whether the path must hold in another working directory.
        """
        group, start = self.world.group, loaded.start
        access = self.access = self.world.ranks.once(lambda: _access_of(loaded))
        self._is_first = start.is_first
        self._first_job = start.request.job if start.is_first and not start.request.is_script else ""
        until_the_end.enter_context(access.umask())

        def create() -> RunDir | None:
            if group.rank:
                return None
            decided = {"dir": str(start.run.path) if start.run else "", "resume": start.resume_setting}
            created = RunDir.open(settings.run.model_copy(update=decided), access)
            if is_absolute:
                created = RunDir(created.path.absolute())
            until_the_end.enter_context(hold(created.path, "wait for its end, or give this job another run.dir"))
            check_unchanged(start, read_evidence(created.path))
            created.remove_empty_checkpoints()
            created.remove_partial_files()
            created.remove_flights()
            if access.lacks_acl(created.path):
                created.restrict(access)
                until_the_end.callback(_hand_to_group, RunDir(created.path.resolve()), access)
            return created

        run_dir = self.run_dir = self.world.ranks.collect(create)[0]
        assert run_dir
        for folder in (run_dir.logs, run_dir.checkpoints):  # this node may have looked before rank 0 made them
            afresh(folder)
        until_the_end.enter_context(access.umask(run_dir.path))
        is_local = group.num_nodes == 1 and all(group.comm.gather_objects(is_on_local_disk(run_dir.path)))
        path = run_dir.rank_log(group.rank)
        # A log of an earlier start is continued, so that its last lines are not taken for those of this one.
        handler = log_file(path) if is_local or group.rank == 0 or path.exists() else HeldLog(path)
        until_the_end.callback(handler.close)
        until_the_end.callback(log.removeHandler, handler)
        log.addHandler(handler)
        log.setLevel(logging.INFO)
        # A script may print what other libraries log; these lines are for the file.
        until_the_end.callback(setattr, log, "propagate", log.propagate)
        log.propagate = False
        log.info("rank %d of %d on %s", group.rank, group.size, socket.gethostname())
        try:
            if is_local:
                self.world.watchdog.record_to(run_dir.flight(group.rank))
            else:
                self._flights = self.world.watchdog.record_on_node(group.node_comm, run_dir.node_flights(group.node))
                until_the_end.callback(self._flights.close)
                self._flights.begin(settings.comm.stall_seconds)
        except (OSError, SharedMemoryError) as error:
            log.warning("no flight record: %s", error)
        self._start_watchdog(settings, run_dir)
        return run_dir

    def _start_watchdog(self, settings: RunSettings, run_dir: RunDir) -> None:
        """Start the peer watch and the stall watch. All ranks."""
        world, comm = self.world, settings.comm

        def after(stall: CommunicationError) -> None:
            log.error("%s", stall)
            if comm.stall_action == "stop" or isinstance(stall, DeadlockError):
                self.write_failure(stall)
                end_world(stall, world.comm, run_dir.rank_log(world.group.rank))

        def after_loss(loss: CommunicationError) -> None:
            tell_failure(str(loss).partition(": ")[0], is_rank_killed=True)
            self.write_failure(loss)
            log.error("%s", loss)
            end_for_lost_rank(loss, world.comm)

        world.watchdog.watch_peers(world.group.node_comm, after_loss)
        world.watchdog.watch_stalls(world.comm, comm.stall_seconds, after, run_dir.stalls)
        if comm.check:
            world.group.check_calls()

    def write_failure(self, error: BaseException) -> dict[str, Any]:
        """Write to summary.json that the run failed, if possible; returns its content. Any rank, any thread.

        The results of an earlier run in this directory are kept until this run has continued it.
        """
        group, run_dir = self.world.group, self.run_dir
        summary: dict[str, Any] = {
            "status": "failed",
            "error": f"rank {group.rank}: {type(error).__name__}: {error}",
            "world_size": group.size,
            "num_nodes": group.num_nodes,
            "strategy": self.strategy,
            "notes": self.notes.entries(),
        }
        if self._first_job and not self.owns_summary:  # a start that fails before its first step leaves no settings
            summary["job"] = self._first_job
        tell_failure(str(summary["error"]), exit_code(error))
        if run_dir is None:
            return summary
        is_refused = isinstance(error, InputError) and not self._is_first
        writes = self.owns_summary or not (is_refused or afresh(run_dir.summary).exists())
        if isinstance(error, StoreUnavailableError):  # one rank counts this start
            before = earlier_summary(run_dir)
            summary = without_progress(before, summary)
            error.args = (f"{error}. {GIVEN_UP if summary['status'] == 'failed' else 'Start the job again later'}",)
            writes = group.rank == 0 and (writes or before.get("status") != "completed")
        if writes:
            log.error("failed: %s", summary["error"])  # first: it tells `watch` that the summary is of this start
            try:
                write_json(run_dir.summary, summary)
            except HpctrainError as another:  # e.g. a full disk: the first error is the one to report
                log.error("%s", another)
        if self._flights:
            self._flights.copy()
        return summary
