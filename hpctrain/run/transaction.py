"""`StartTransaction`: holds back all that a start would write over a run, until it has made a step."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from hpctrain.base.notes import stored_notes
from hpctrain.job.record import read_record
from hpctrain.launch.write_journal import end_set_up
from hpctrain.run.reporters.reporter import Reporter
from hpctrain.run.run_state import RunState
from hpctrain.run.start.decision import StartKind
from hpctrain.run.start.request import OPENED
from hpctrain.run_dir.identity import NO_STEP

if TYPE_CHECKING:
    from hpctrain.run.starter import Starter


class StartTransaction:
    """Each rank has one.

    Attributes:
        is_pending: from `begin` until `commit`.
        starter: on rank 0, from `begin` on.
    """

    def __init__(self) -> None:
        self.is_pending = False
        self.starter: Starter | None = None
        self._held: list[Callable[[], None]] | None = None

    def begin(self, run: RunState) -> None:
        """The run has found its checkpoint. Raises HpctrainError."""
        start, request = run.loaded.start, run.loaded.start.request
        self.is_pending = True
        self._held = None if start.is_first else []
        if request.is_script and (request.has_outer_dir or request.has_outer_resume or request.is_supervised):
            OPENED.add(run.dir.resolve())
        if run.world.rank == 0:
            from hpctrain.run.starter import Starter

            self.starter = Starter(start, run.run_dir, run.checkpoint.step if run.checkpoint else NO_STEP, run.note)
        if run.checkpoint:
            run.session.notes.add(stored_notes(run.checkpoint.state.get("run", {})))
        if self.starter and start.resumes and not self.starter.is_behind:
            run.session.notes.add(stored_notes(self.starter.earlier_summary))

    def write(self, action: Callable[[], None]) -> None:
        """Do this now if it can replace no earlier result, and else at the commit."""
        if self._held is None:
            action()
        else:
            self._held.append(action)

    def report(self, event: Callable[[Reporter], None], reporter: Reporter) -> None:
        """The terminal and the log never wait."""
        if self._held is not None and reporter.writes_results:
            self._held.append(partial(event, reporter))
        else:
            event(reporter)

    def commit(self, run: RunState, *, keeps_record: bool = False) -> None:
        """The start has made a step, or is about to save. It does not communicate."""
        if not self.is_pending:
            return
        if run.checkpoint:
            run.checkpoint.release()
        if self.starter:
            self.starter.commit(keeps_record=keeps_record)
            end_set_up()
        self.is_pending = False
        run.session.owns_summary = True
        if run.best:
            run.best.release()
        held, self._held = self._held or [], None
        for action in held:
            action()
        if self.starter:
            for service in run.services:
                service.on_commit()
        if self.starter and run.checkpoint and not run.stop_request:
            run.quick_stop.catch_up(run.checkpoint.path)
        run.timer.restart()

    def end(self, run: RunState, status: str) -> None:
        """Without a step, commit only to finish what a stopped start of the same job has left undone. All ranks."""
        if not self.is_pending:
            return
        start, starter = run.loaded.start, self.starter
        facts = (False,) * 4
        if starter:
            facts = starter.is_finished, starter.is_behind, run.loaded.is_same_job, _is_job_of_checkpoint(run)
        is_finished, is_behind, is_same_job, is_job_of_checkpoint = run.world.comm.gather_objects(facts)[0]
        is_in_place = start.resumes and not is_behind
        if not start.has_saved or (is_in_place and is_same_job and not is_finished):
            self.commit(run, keeps_record=start.has_saved)
            return
        if is_in_place and is_job_of_checkpoint and not is_finished:
            self.commit(run)  # job.json is that of a later start, which has ended before its first save
            return
        note = "this start has made no step, so the files of the run stay as they are"
        if start.kind is StartKind.ROLL_BACK:
            note += f". It is not rolled back: to use step {run.num_steps:,}, name that checkpoint in place of the run"
        run.note(note)
        if starter and is_in_place and is_same_job:
            starter.repair()
        if starter and is_in_place and status == "completed":
            for service in run.services:
                service.on_completed_again()


def _is_job_of_checkpoint(run: RunState) -> bool:
    """Whether this start has the settings with which the loaded checkpoint was written."""
    record = run.checkpoint.state.get("run", {}).get("record") if run.checkpoint else None
    return bool(record) and run.loaded.is_job_of(read_record(run.run_dir.job, json.dumps(record)))
