"""`SupervisedRun`: tells the supervisor how far a run has got, and counts its restarts and its goodput."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from hpctrain.base.fresh_files import afresh, version_of
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.checkpoint.storage import Location
from hpctrain.launch.supervision import PROGRESS, OpenedRun, Supervision
from hpctrain.run.reporters.reporter import Reporter, RunInfo, StepRecord
from hpctrain.run.run_state import RunState
from hpctrain.run.service import Service
from hpctrain.run_dir.restarts import Restart, RestartHistory

# Slow to import, and without an effect that depends on when they are.
_IMPORTED_AHEAD = re.compile(
    r"numpy|numpy\.ma|threadpoolctl|torch|torch\._dynamo"
    r"|hpctrain\.(train|run|services|parallel|assembly|model_parallel|sharding|strategies|compress|models|data|job"
    r"|nn_adapter|launch|slurm|resilience|comm\.local)\.(?!.*__main__).*"
)
_OF_UNCHANGED_SCRIPTS = ("hpctrain.adopt.adoption", "lightning.pytorch", "pytorch_lightning")


class SupervisedRun(Service, Reporter):
    """On rank 0 it is also a reporter."""

    def __init__(self, run: RunState, supervision: Supervision) -> None:
        settings, run_dir, rank, is_adopted = run.settings, run.run_dir, run.world.rank, run.is_adopted
        state = run.checkpoint.state if run.checkpoint else {}
        self._supervision, self._run_dir, self._is_staged = supervision, run_dir, settings.run.stage != "none"
        self._saver = run.saver
        self._step, self._saved, self._descriptor = 0, state.get("step", 0), -1
        self._history, self._step_seconds = RestartHistory(0.0), 0.0
        versions = (version_of(run_dir.summary), version_of(run_dir.stalls)) if rank == 0 else ("", "")
        self._run = OpenedRun(
            str(run_dir.path.resolve()),
            *versions,
            0.0 if is_adopted else settings.comm.stall_seconds,  # only its ranks can tell a stall from an evaluation
            is_adopted=is_adopted,
            private=settings.run.access.private,
            group=settings.run.group,
            key_file=settings.checkpoint.key_file,
            key_command=settings.checkpoint.key_command,
            statement=run.loaded.start.request.statement.model_dump(),
            outwaits_stalls="stall_action" in settings.comm.model_fields_set and settings.comm.stall_action == "report",
        )
        place = len(supervision.runs)
        supervision.runs.append(self._run)
        supervision.link_files_of_mpi()
        if rank:
            return
        if place:
            afresh(supervision.failure_file).unlink(missing_ok=True)  # the script has caught it
        orders = supervision.read_orders()
        supervision.mark(run_dir.supervised.absolute() if supervision.memory else None)
        first_start = RestartHistory(time.time() if place else orders.began, first_step=self._saved)
        self._history = RestartHistory.read(run_dir) or first_start
        names = [self._run.dir] if place else [self._run.dir, ""]
        self._history.add(Restart(**fields) for interrupted, fields in orders.restarts if interrupted in names)
        self._open_restarts = [restart for restart in self._history.restarts if restart.lost_steps is None]
        self._history.continue_from(self._saved)
        self._history.write(run_dir)
        began, seconds = state.get("step_seconds_since", (0.0, 0.0))
        self._step_seconds = seconds if began == self._history.began else 0.0
        self._descriptor = os.open(supervision.progress_file, os.O_WRONLY | os.O_CREAT, 0o600)
        self._write_progress()
        supervision.write_runs()
        if run.checkpoint and run.saver.is_from_snapshot:
            self._saved_snapshot(run.checkpoint.step)

    @property
    def goodput(self) -> float:
        """The time of the steps that count, divided by the time since the first start."""
        return min(1.0, self._step_seconds / max(time.time() - self._history.began, 1e-9))

    @property
    def seconds_between_failures(self) -> float:
        """The mean so far; 0 before the first, and on other ranks than 0."""
        restarts = self._history.restarts
        return max(time.time() - self._history.began, 0.0) / len(restarts) if restarts else 0.0

    def with_reporters(self, reporters: Sequence[Reporter], settings: Mapping[str, Any]) -> Sequence[Reporter]:
        """The supervisor learns of a step first."""
        return (self, *reporters)

    def state(self) -> CheckpointState:
        """For a checkpoint: steps after it will not count if they are made again."""
        return {"step_seconds_since": [self._history.began, self._step_seconds]}

    def summary_of_times(self) -> dict[str, Any]:
        """Its entries in summary.json."""
        # A script's own files lack the time of its earlier steps.
        return {**self._history.summary(), "goodput": None if self._run.resumed_from else self.goodput}

    def on_start(self, info: RunInfo) -> None:
        """Tell the supervisor what a restart needs."""
        self._run.ranks_per_replica = info.ranks_per_replica
        self._run.imports = [] if self._is_staged else [*filter(_IMPORTED_AHEAD.fullmatch, [*sys.modules])]
        if self._run.is_adopted:
            self._run.imports += [name for name in _OF_UNCHANGED_SCRIPTS if name in sys.modules]
        self._supervision.write_runs()

    def keep_step(self, record: StepRecord) -> None:
        """Count it."""
        self._step = record.step
        self._step_seconds += sum(record.seconds.values())
        self._write_progress()

    def on_checkpoint(self, step: int, path: Location) -> None:
        """A restart can continue from this step."""
        self._mark_saved(step)
        with suppress(OSError):  # NFS sends what was written at each close; the node may be lost before the last one
            os.close(os.dup(self._descriptor))

    def on_snapshot(self, step: int) -> None:
        """A restart can continue from this step too. The failures so far say how soon the next snapshot should come."""
        self._saved_snapshot(step)
        self._saver.expect_failures(self.seconds_between_failures)

    def _mark_saved(self, step: int) -> None:
        self._saved = max(self._saved, step)
        self._write_progress()

    def _saved_snapshot(self, step: int) -> None:
        """The supervisor writes the snapshot to the disk if it gives up."""
        self._mark_saved(step)
        if not self._run.has_snapshots and self._descriptor >= 0:
            self._run.has_snapshots = True
            self._supervision.write_runs()

    def resumed_by_itself(self, origin: str, step: int) -> None:
        """See `OpenedRun.resumed_from`. `step`: that of the script's files; 0 if it is not known. Rank 0."""
        self._run.resumed_from = origin
        for restart in self._open_restarts if origin else ():
            restart.lost_steps = max(0, restart.step - step) if step else 0
        self._history.write(self._run_dir)
        self._supervision.write_runs()

    def on_end_without_summary(self, status: str) -> None:
        """Tell the supervisor the status."""
        self._run.status = status
        self._supervision.write_runs()

    def close(self) -> None:
        """At the end of the run."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _write_progress(self) -> None:
        if self._descriptor >= 0:
            with suppress(OSError):  # a full disk must not end a step
                os.pwrite(self._descriptor, PROGRESS.pack(self._step, self._saved), 0)
