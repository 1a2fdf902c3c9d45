"""`JobStops`: how the ranks of a job agree to leave its loop early.

They do so for a stop request, for remote data that a rank could not read, and when `run.stop()` completes the run.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from hpctrain.comm.operation import Op
from hpctrain.data.batch import Batch
from hpctrain.data.loader import UnreadBatch
from hpctrain.data.sources.retries import Retries
from hpctrain.errors import HpctrainError, InputError
from hpctrain.parallel.plan import Plan
from hpctrain.run.run import Run
from hpctrain.run.votes import Votes, meet


class JobStops:
    """All ranks call each method, except `votes` and `remember_failed_read`.

    Attributes:
        is_ended: whether `run.stop()` has completed the run.
        read_error: why ranks have stopped, if it was for remote data; the same on all.
    """

    def __init__(self, run: Run, plan: Plan, retries: Retries | None, *, may_end: bool) -> None:
        """`retries`: None if all data are local. `may_end`: whether anything could call `run.stop()`."""
        self._run, self._plan, self._retries, self._may_end = run, plan, retries, may_end
        self.is_ended = False
        self.read_error: HpctrainError | None = None
        self._failed_read: tuple[int, HpctrainError] | None = None  # this rank's first, after so many steps
        self._meeting: int | None = None  # the step at whose end all ranks meet
        self._votes = Votes()  # votes of all ranks: what to do when they meet

    def before_step(self, batch: Batch) -> bool:
        """Whether ranks have stopped, because one of them could not read its part of this batch.

        They vote before the step, which cannot be undone: so a continued run has the bits of an undisturbed one.
        """
        if isinstance(batch, UnreadBatch):
            self.remember_failed_read(batch.error)
        if self._retries is None or not self._plan.execution_mode.together:
            return False
        with self._run.timer.section("data"):
            if not self._on_any_rank(self._failed_read is not None):
                return False
        self.agree_on_read_error()
        self.save_and_stop()
        return True

    def votes(self) -> Votes:
        """What this rank asks of all in the next step."""
        votes = self._run.step_end.votes()
        return replace(votes, stop=True) if self._failed_read else votes

    def meet(self, votes: Votes, *, is_needed: bool) -> bool:
        """Whether all ranks are together after this step. All ranks that step together.

        They meet if one has voted, if a checkpoint is due, or if the loop says that it `is_needed`.
        """
        step, saver, mode = self._run.num_steps, self._run.saver, self._plan.execution_mode
        if self._meeting == step - 1:
            self._meeting = None  # the meeting is over
        is_due = votes or mode.has_met or is_needed or saver.is_due_by_steps(step) or saver.is_due
        if self._meeting is None and is_due:
            self._meeting, self._votes = meet(mode, step, votes)
        return self._meeting == step

    def after_step(self, has_met: bool, *, is_observed: bool) -> bool:
        """Whether this step is the last: by a vote, for a failed read, or since a callback has just ended the run.

        `is_observed`: whether any code has run since the votes that could have called `run.stop()`.
        """
        together = self._plan.execution_mode.together
        stops = has_met and (self._votes.stop or self._votes.end)
        if has_met and not together:
            stops = self.agree_on_read_error() or stops
        if (together and is_observed) or stops:
            stops = self.agree_on_end() or stops
        if has_met and not stops:
            self._run.step_end.accept(self._votes)
        return stops

    def remember_failed_read(self, error: HpctrainError) -> None:
        """This rank could not read a batch; only the first failure counts."""
        if self._failed_read is None:
            self._failed_read = self._run.num_steps, error

    def agree_on_read_error(self) -> bool:
        """Whether some rank could not read; then the run goes back to that rank's last step with samples."""
        if self._retries is None:
            return False
        failures = [failure for failure in self._plan.world.comm.gather_objects(self._failed_read) if failure]
        if not failures:
            return False
        self._retries.cancel()  # the prefetcher may still be trying
        self._run.num_steps = min(self._run.num_steps, *(step for step, _ in failures))
        errors = [error for _, error in failures]
        self.read_error = next((error for error in errors if isinstance(error, InputError)), errors[0])
        self.read_error.is_everywhere = True
        return True

    def agree_on_end(self) -> bool:
        """Whether `run.stop()` was called on some rank."""
        if self._may_end:
            self.is_ended = self._on_any_rank(self._run.wants_end)
        return self.is_ended

    def save_and_stop(self) -> None:
        """Outside of a step. A run that is ended instead goes on to its last evaluation and checkpoint."""
        if self.agree_on_end():
            return
        if self._run.num_steps:
            self._run.step_end.save()  # first, because the job may be killed soon after a signal
        self.note_stop()

    def note_stop(self) -> None:
        """Say why the job stops, and stop reading."""
        if self._retries is not None:
            self._retries.cancel()
        if self.read_error is None:
            self._run.step_end.note_stop()
        else:
            self._run.note(f"{self.read_error}: stops after step {self._run.num_steps}")

    def _on_any_rank(self, is_true: bool) -> bool:
        return bool(self._plan.world.all_reduce(np.array([is_true], np.int64), Op.MAX)[0])
