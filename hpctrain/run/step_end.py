"""`StepEnd`: what follows each step, in the loop of a job and in that of a script.

    votes  ->  `votes.agree`  ->  accept  ->  record_step  ->  finish_step

A loop only says what its state is, and whether it could be resumed from where it is.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import isfinite
from typing import Protocol

from hpctrain.base.formatting import listed
from hpctrain.base.notes import warning
from hpctrain.base.whole_file import finite
from hpctrain.checkpoint import manifest
from hpctrain.checkpoint.best import keep
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.checkpoint.storage import Location
from hpctrain.comm.rank_ranges import named as named_ranks
from hpctrain.comm.rank_ranges import ranks_by_text
from hpctrain.errors import NonFiniteLossError
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.run.reporters.reporter import EndedStep, EvaluationRecord, is_training_loss
from hpctrain.run.reporters.step_feed import StepFeed
from hpctrain.run.reporters.terminal import tell_terminal
from hpctrain.run.reports import RunReports
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.saving.keep_best import BestCheckpoint
from hpctrain.run.transaction import StartTransaction
from hpctrain.run.votes import NO_VOTES, Votes


class SavedLoop(Protocol):
    """What checkpoints need of a loop.

    Attributes:
        saves_generators: whether its steps depend on the state of the global random generators.
        advice: for weights that are not finite.
    """

    saves_generators: bool
    advice: str

    def checkpoint_state(self, *, is_snapshot: bool = False) -> CheckpointState:
        """Its numbers and strings. A snapshot in memory needs only those for a restart. All ranks."""

    def snapshots(self) -> Snapshots:
        """The arrays that the run does not track. All ranks."""


class StepEnd:
    """All ranks call each method, except those that vote, sum and record.

    Attributes:
        is_stopping: whether ranks have agreed to follow a stop request.
        epoch_sums: for each value of this epoch's steps, its sum over the samples, and their number.
        result_steps: for each result of an evaluation or of `run.log`, the last step at which it was recorded.
    """

    _loop: SavedLoop

    def __init__(self, run: RunState, reports: RunReports, transaction: StartTransaction) -> None:
        self._run = run
        self._reports = reports
        self._transaction = transaction
        self.is_stopping = False
        self.epoch_sums: dict[str, list[float]] = {}
        self.result_steps: dict[str, int] = {}
        self._saved_step: int | None = None  # its checkpoint may still be written in the background
        self._best_only_step: int | None = None  # it is saved only because it is the best so far
        self._has_save_vote = False
        self._is_due_by_steps = False
        self._has_warned_of_loss = False

    def follow(self, loop: SavedLoop) -> None:
        """Checkpoints hold the state of this loop."""
        self._loop = loop

    # Votes and records

    def votes(self) -> Votes:
        """What this rank asks of all."""
        run = self._run
        stop, save = run.stop_request.signal is not None, run.saver.votes(run.wants_checkpoint)
        return Votes(stop, save, run.wants_end) if stop or save or run.wants_end else NO_VOTES

    def accept(self, votes: Votes) -> None:
        """These are the votes of all ranks, which have met."""
        self.is_stopping |= votes.stop
        self._has_save_vote = votes.save

    def warn_of_losses(self, means: Mapping[str, float]) -> None:
        """Name a script's first loss that is not finite, before the run counts its step."""
        for name, mean in means.items():
            if not isfinite(mean) and is_training_loss(name) and not self._has_warned_of_loss:
                self._has_warned_of_loss = True
                text = f"the {name} of step {self._run.num_steps + 1} is {mean}: check the data and the learning rate"
                self._run.note(warning("loss-not-finite", text))

    def add_to_epoch(self, sums: MetricSums) -> None:
        """Add the sums of a step to `epoch_sums`."""
        for name, more in sums.metrics.items():
            total, samples = self.epoch_sums.get(name, (0.0, 0.0))
            self.epoch_sums[name] = [total + more, samples + sums.samples]

    def record_step(
        self,
        means: Mapping[str, float] | Callable[[], Mapping[str, float]],
        *,
        epoch: int,
        samples: int,
        local_samples: int,
        seconds: Mapping[str, float],
        tokens: int = 0,
    ) -> EndedStep:
        """Keep the figures of the step that `run.num_steps` has just counted.

        `means`, `samples` and `tokens` are those of the global batch. The `local_samples` of all ranks add up to it.
        `means` may be a function: see `EndedStep`.
        """
        run, statistics = self._run, self._run.statistics
        statistics.epoch_ends.end_step(epoch, is_disturbed=statistics.is_disturbed)
        if self._transaction.is_pending:
            self._transaction.commit(run)
        statistics.add(seconds, local_samples)
        statistics.tokens += tokens
        if run.flops.needs_steps:
            run.flops.after_step(local_samples)
        self._is_due_by_steps |= run.saver.is_due_by_steps(run.num_steps)

        bytes_sent = None if run.is_adopted else run.world.traffic.bytes_sent
        epsilon = run.privacy.epsilon if run.privacy else None
        step = EndedStep(run.num_steps, epoch, means, samples, tokens, seconds, bytes_sent, epsilon)
        if run.reporters:
            if run.step_feed.reporters is not run.reporters:
                last_step = run.info.total_steps if run.info else 0
                run.step_feed = StepFeed(run.reporters, run.settings.run.log_every, last_step)
            run.step_feed.keep(step)
        for after_step in run.services.after_step:
            after_step(step, self._loop.snapshots)
        if run.num_steps >= run.services.wake_step:
            run.services.wake()
        statistics.epoch_ends.begin_step()
        return step

    def record_evaluation(
        self, results: Mapping[str, float], *, epoch: int, samples: int, seconds: float, **details: float
    ) -> None:
        """Report results such as "test_loss", and keep them for the summary. `details` are only reported."""
        run = self._run
        run.final.update(results)
        run.statistics.add_pause("evaluations", run.num_steps, seconds)
        self.result_steps.update(dict.fromkeys(results, run.num_steps))
        for service in run.services:
            service.on_results(results)
        more = {**results, **details}
        record = EvaluationRecord(
            step=run.num_steps,
            epoch=epoch,
            loss=more.pop("test_loss", None),
            accuracy=more.pop("test_accuracy", None),
            samples=samples,
            seconds=seconds,
            more=more,
        )
        self._reports.report(lambda reporter: reporter.on_evaluate(record))

    def finish_step(self, step: EndedStep, *, must_save: bool, may_save: bool, is_last: bool) -> None:
        """Show the step, and write the checkpoint of a stop (`must_save`), or else `save_what_is_due`."""
        if must_save:
            self.save()  # first, because the job may be killed soon after a signal
        if self._run.step_feed.is_showing:
            self._run.step_feed.show(step)
        if not must_save and (may_save or self._has_save_vote):
            self.save_what_is_due(may_save=may_save, is_last=is_last)

    # The best checkpoint

    def watch_best(self, best: BestCheckpoint) -> None:
        """Internal: begin to keep the best checkpoint, from the loaded checkpoint on. All ranks."""
        run = self._run
        run.best, best.is_held = best, self._transaction.is_pending
        if self._transaction.is_pending and run.checkpoint and run.loaded.start.keeps_history:
            best.load(run.checkpoint.step, run.note, has_other_data="data.test_path" in run.loaded.changes)

    def keep_if_best(self, value: float, *, is_extra: bool = False) -> None:
        """Save if this value of the watched metric, the same on all ranks, is the best. `is_extra`: see `Best`."""
        run = self._run
        if run.best and run.num_steps and run.best.is_better(value):
            if not (self.is_saved or self._is_due_by_steps or run.saver.is_due or self.is_stopping):
                self._best_only_step = run.num_steps
            self.save()
            run.best.mark(run.num_steps, value, is_extra=is_extra)

    # Saves and stops

    @property
    def is_saved(self) -> bool:
        """Whether the newest checkpoint has the present state of the loop."""
        return self._saved_step == self._run.num_steps

    def mark_loaded(self) -> None:
        """The loop has the state that the run has loaded, which needs no save unless it came from memory."""
        run = self._run
        if not run.saver.is_from_snapshot:
            self._saved_step = run.num_steps

    def mark_changed(self) -> None:
        """The state of the loop has changed without a step."""
        self._saved_step = None

    def save(self, *, is_periodic: bool = False) -> None:
        """Write a checkpoint unless this state has one. Only one that `is_periodic` may still be incomplete."""
        with self._advising():
            if not self.is_saved:
                self.write_checkpoint(self._loop.checkpoint_state(), self._loop.snapshots(), is_periodic=is_periodic)
            elif not is_periodic:
                self._run.saver.wait()
        self._saved_step = self._run.num_steps
        self._is_due_by_steps = False

    def has_requests(self) -> bool:
        """Whether ranks have asked for a stop or a save that is not done yet."""
        saver = self._run.saver
        return self.is_stopping or self._has_save_vote or self._is_due_by_steps or saver.is_due or saver.wants_snapshot

    def is_due(self) -> bool:
        """Whether `save_what_is_due` would write something."""
        saver = self._run.saver
        return self._is_due_by_steps or saver.is_due or saver.is_snapshot_due(self._run.num_steps)

    def save_what_is_due(self, *, may_save: bool = True, is_last: bool = False) -> None:
        """Write periodic checkpoints and snapshots. They stay due until the loop `may_save`."""
        saver = self._run.saver
        if self._has_save_vote:
            self._has_save_vote = False
            with self._advising():
                self.agree_on_saves()
        if may_save and (self._is_due_by_steps or saver.is_due):
            self.save(is_periodic=True)
        if may_save and not is_last and saver.is_snapshot_due(self._run.num_steps):
            self.write_snapshot(self._loop.checkpoint_state(is_snapshot=True), self._loop.snapshots())

    @contextmanager
    def _advising(self) -> Iterator[None]:
        """Context of a save, which may find weights that are not finite."""
        try:
            yield
        except NonFiniteLossError as error:
            error.args = (f"{error}. {self._loop.advice}, and continue from an earlier checkpoint",)
            raise

    def agree_on_saves(self) -> None:
        """Internal: agree on the next saves, after a rank has voted for that (`CheckpointSaver`). All ranks."""
        run = self._run
        run.saver.agree(run.wants_checkpoint)
        run.timer.restart()

    def write_checkpoint(self, state: CheckpointState, *more: Snapshots, is_periodic: bool = False) -> None:
        """Internal: save the current step, with this `state`, the tracked objects and `more` arrays. All ranks.

        One that `is_periodic` may be completed in the background.
        """
        run, began = self._run, time.perf_counter()
        state, snapshots = self._collect(state, more)
        if is_periodic:
            run.saver.save_periodic(run.num_steps, state, snapshots)
        else:
            prunes = not run.quick_stop.puts_off_pruning(bool(run.stop_request))
            run.saver.save(run.num_steps, state, snapshots, prunes=prunes)
        run.wants_checkpoint = False
        run.statistics.add_pause("saves", run.num_steps, time.perf_counter() - began)
        run.timer.restart()  # time of the checkpoint does not belong to the next step

    def write_snapshot(self, state: CheckpointState, *more: Snapshots) -> None:
        """Internal: like `write_checkpoint`, but into the memory of the nodes, if that is due. All ranks."""
        run = self._run
        if run.saver.save_snapshot(run.num_steps, lambda: self._collect(state, more)):
            for service in run.services:
                service.on_snapshot(run.num_steps)
        run.timer.restart()

    def on_published(self, step: int, location: Location) -> None:
        """The saver calls this for each complete checkpoint."""
        if self._transaction.starter:
            self._transaction.starter.saved(step)
        if step == self._best_only_step:
            self._reports.report(lambda reporter: reporter.on_best_checkpoint(step, location))
        else:
            self._reports.report(lambda reporter: reporter.on_checkpoint(step, location))
        for service in self._run.services:
            service.on_published(step)

    def _collect(self, state: CheckpointState, more: Sequence[Snapshots]) -> tuple[CheckpointState, Snapshots]:
        run = self._run
        entry, tracked = run.tracked.collect(with_generators=self._loop.saves_generators)
        diverged = run.tracked.find_diverged(run.num_steps)
        self._transaction.commit(run)
        if diverged:
            self._keep_last_checkpoint(f"{listed(diverged)} has values that are not finite after step {run.num_steps}")
        if self._transaction.starter:
            copies = self._transaction.starter.copies(run.num_steps, finite(self._reports.record))
            state = {**state, "run": {**copies, "notes": run.session.notes.entries()}}

        def snapshots() -> Snapshots:
            for source in (tracked, *more):
                yield from source

        for service in reversed(run.services):  # the order of the keys in released checkpoints
            state = {**state, **service.state()}
        if entry["objects"]:
            state = {**state, "tracked": entry}
        return state, snapshots()

    def _keep_last_checkpoint(self, reason: str) -> None:
        run = self._run
        run.saver.wait()
        if run.world.rank == 0 and (names := manifest.newest_first(run.saver.storage)):
            marker = keep(run.run_dir.checkpoints, names[0])
            run.note(
                warning(
                    "state-not-finite",
                    f"{reason}: the checkpoint of step {manifest.step_of(names[0])} stays until you remove {marker}",
                )
            )

    def note_stop(self) -> None:
        """Internal: say which ranks were asked to stop, after the last checkpoint. All ranks."""
        run = self._run
        signal = run.stop_request.signal
        names = run.world.comm.gather_objects(signal.name if signal else None)
        asked = ranks_by_text((rank, name) for rank, name in enumerate(names) if name)
        who = " and ".join(f"{name} ({named_ranks(ranks)})" for name, ranks in asked.items())
        if names[0] == "SIGTERM" and not run.world.rank and run.num_steps and self.is_saved:
            tell_terminal(f"hpctrain: step {run.num_steps} is saved in {run.dir}, from where the run can be resumed")
        run.note(f"asked to stop by {who}: stops after step {run.num_steps}")
        run.quick_stop.agree()
