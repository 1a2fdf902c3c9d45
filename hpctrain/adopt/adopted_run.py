"""`AdoptedRun`: the `Run` of an unchanged script. It seeds nothing, and does not follow the script's loops.

Steps of a plain script are only counted. The adapter of a trainer gets checkpoints and stops too:

    take_over -> track -> begin_training -> [agree_on_step -> save_or_stop, where the trainer can resume] -> save_now
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from math import nan
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn
from weakref import WeakSet

from hpctrain.adopt.library_folders import LibraryFolders
from hpctrain.adopt.signals import SharedStopRequest
from hpctrain.adopt.stack_watch import StackWatch
from hpctrain.adopt.step_meter import StepMeter
from hpctrain.adopt.step_parts import StepParts
from hpctrain.base.formatting import listed
from hpctrain.base.notes import warning
from hpctrain.base.whole_file import write_json
from hpctrain.checkpoint.publish import not_finite_error
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.errors import CommunicationError, HpctrainError, Preempted, SettingsError
from hpctrain.job.describe import written
from hpctrain.job.record import script_record
from hpctrain.launch.environment import given_settings
from hpctrain.launch.supervision import current_orders, tell_failure
from hpctrain.launch.user_script import UserScript
from hpctrain.parallel.data.execution_mode import Synchronous
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.resilience.peers import has_reported
from hpctrain.run.not_finite import nan_parameters
from hpctrain.run.reporters.reporter import RunInfo
from hpctrain.run.run import Run
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.saving.host_memory import make_room
from hpctrain.run.saving.optimizer_edits import OptimizerEdits
from hpctrain.run.start.decision import StartKind
from hpctrain.run.start.load import load_command
from hpctrain.run.start.loaded_job import LoadedJob
from hpctrain.run.start.request import Command
from hpctrain.run.summary import facts_of_world
from hpctrain.run.votes import agree
from hpctrain.services.supervised import SupervisedRun
from hpctrain.torch_support import kernels

if TYPE_CHECKING:
    from hpctrain.checks.resume.resume_check import ResumeCheck
    from hpctrain.checks.steps.trainer_checks import TrainerChecks

_OF_CHECKPOINTS = ("every_steps", "every_minutes", "backup", "key_file", "key_command", "keep_best")
_WITHOUT_PROGRESS = "run.progress=none"  # the script shows its own
_KEEP_STATE = "Keep what changes in attributes of the model or a callback, as numbers, arrays, lists or dicts"
_SECONDS_FOR_SUPERVISOR = 5.0  # to end the ranks, without MPI's message on an abort


class AdoptedRun(Run):
    """Implements `SavedLoop`.

    Attributes:
        trainer: the name of the library whose adapter has taken over; empty for a plain script.
        caught_error: that which has ended the last training, if the script has gone on.
        stepped_optimizers: all that have made an update since an adapter has cleared them.
    """

    is_adopted = True
    saves_generators = False
    advice = "Try a smaller learning rate"
    stop_request: SharedStopRequest

    def __init__(self, name: str) -> None:
        super().__init__(name, _WITHOUT_PROGRESS)
        self.stop_request = SharedStopRequest()
        self.metric_objects.is_wanted = False
        self.meter = StepMeter(self)
        self.step_parts = StepParts(self)
        self.at_end(self.step_parts.close)
        self._doubts: set[str] = set()
        self._note_once = cache(self.note)
        self.checks: TrainerChecks | None = None  # during a training
        self.resume_check: ResumeCheck | None = None
        self.stepped_optimizers: WeakSet[Any] = WeakSet()
        self.caught_error: Exception | None = None
        self._epoch = 0  # of the latest step
        self._epochs_done = 0.0
        self._has_training_stepped = False

    @staticmethod
    def look_up(script: UserScript) -> LoadedJob:
        """The settings and the directory that the run of this script will have. Raises HpctrainError. Any rank."""
        own = [f"run.name={written(script.name)}", _WITHOUT_PROGRESS]
        arguments, sys.argv = sys.argv, script.command
        try:
            return load_command(Command(None, given_settings(), own, orders=current_orders()), asks_backup=False)
        finally:
            sys.argv = arguments

    @property
    def supervised(self) -> SupervisedRun | None:
        """The service that talks to the supervisor, if there is one."""
        return next((service for service in self.services if isinstance(service, SupervisedRun)), None)

    def _begin_script(self) -> None:
        if self.checkpoint and "trainer" not in self.checkpoint.state:
            raise SettingsError(f"{self.checkpoint.path} is no checkpoint of an unchanged script: use another run.dir")
        self.num_steps = self.checkpoint.step if self.checkpoint else 0
        self.optimizer_edits = OptimizerEdits(self)
        if self.checkpoint:  # a validation may come before the first step
            self._epoch = self.checkpoint.state["trainer_epoch"]
            self._epochs_done = self.checkpoint.state["epochs_done"]
            self._show_doubts(self.checkpoint.state["doubts"])
            self.optimizer_edits.recorded = dict(self.checkpoint.state.get("optimizer_options", {}))
        self.resume_words: set[str] = set()  # the options with {newest:PATTERN}, and their matches
        self.start_folder = Path.cwd()  # the script may leave it
        self.library_folders = LibraryFolders(self)
        if self.settings.run.checks:
            from hpctrain.checks.resume.resume_check import ResumeCheck

            self.resume_check = ResumeCheck(self, _KEEP_STATE)
            self.services.insert(0, self.resume_check)
        self.step_end.follow(self)
        self.step_end.mark_loaded()
        self.epoch_of_step = lambda _: self._epoch
        self.reports.describe(script_record(self.settings.tables(), sys.argv))
        if self.checkpoint and self.loaded.has_other_arguments:
            text = (
                "the script has other arguments than before, but weights, optimizers and learning rates are those of "
                "the checkpoint: for a new experiment, use another run.dir"
            )
            self.note(warning("resume-other-arguments", text))
        self._stack_watch = StackWatch(self, self._on_stall)
        self.at_end(self._stack_watch.close)

    def begin_training(
        self,
        *,
        model: str = "",
        weights: Iterable[Any] = (),
        num_weights: int = 0,
        batch_size: int = 0,
        epochs: int = 0,
        total_steps: int = 0,
    ) -> None:
        """Show the header, once. `batch_size`: the samples of a step on all ranks. 0 is unknown. Any rank."""
        self.timer.restart()
        if self.info:
            return
        self.startup.end("model")
        self.meter.planned_steps = total_steps
        self.meter.find_hardware()
        if gpu := self.meter.gpu:
            self.reports.gpu = gpu
            self.reports.usage.add_gpu(gpu.identity())
        notes = () if self.trainer else self._notes_on_own_files()
        info = RunInfo(
            name=self.name,
            run_dir=self.dir,
            device=self.meter.device,
            model=", ".join(filter(None, [model, f"{num_weights:,} weights" if num_weights else ""])),
            num_weights=num_weights,
            data="",
            batch_size=batch_size,
            epochs=epochs,
            total_steps=min(filter(None, (total_steps, self.settings.max_steps)), default=0),
            first_step=self.num_steps,
            notes=(*notes, *kernels.take_advice(weights)),
            start="" if self.trainer or self.loaded.start.is_first else "again, in the directory of an earlier start",
            checkpoints="" if self.trainer else "nothing: the script resumes only from its own files",
            **facts_of_world(self.session.world, None),
        )
        if self.settings.run.count_flops and not self.settings.run.profile:  # as in a study
            self.step_parts.choose_steps(info.total_steps, may_end_sooner=not total_steps, on_gpu=bool(gpu))
        self.reports.begin(info)
        self.timer.restart()

    def _notes_on_own_files(self) -> tuple[str, ...]:
        settings = self.settings.checkpoint
        names = [f"checkpoint.{name}" for name in _OF_CHECKPOINTS if getattr(settings, name)]
        if not (names or settings.is_encrypted):
            return ()
        unused = listed(names or ["checkpoint.encryption"])
        return (f"no effect of {unused}: hpctrain does not write, back up or encrypt the script's own files",)

    def set_epoch(self, epoch: int, epochs_done: float) -> None:
        """Before `count_step`; see `agree_on_step`. Any rank."""
        if epoch != self._epoch and self.meter.gpu:
            self.timer.num_restarts += 1  # else the meter would give the end of the epoch to a later step
        self._epoch, self._epochs_done = epoch, epochs_done

    def count_step(self, values: Mapping[str, float], *, samples: int = 0) -> None:
        """Record a step with so many `samples` on all ranks. Any rank."""
        self.num_steps += 1
        record = self.step_end.record_step(
            {"learning_rate": nan, **values},
            epoch=self._epoch,
            samples=samples,
            local_samples=sum(self.meter.passes) or (0 if self.world.rank else samples),
            seconds=self.meter.end_step(samples),
        )
        self.step_end.finish_step(record, must_save=False, may_save=False, is_last=False)
        self.step_parts.after_step(record.seconds["data"])
        self.statistics.epoch_ends.begin_step()  # starting a profiler is no part of an epoch

    # For the adapter of a trainer. All ranks.

    def take_over(self, trainer: str) -> None:
        """From now on the adapter of this library tells the steps, and the run saves what it tracks."""
        if not self.trainer and self.settings.checkpoint.keep_best:
            self.note(f"checkpoint.keep_best has no effect: let {trainer} keep the best checkpoint")
        self.trainer = trainer
        self.stop_request.forwards = False
        self.num_steps = self.world.comm.gather_objects(self.num_steps)[0]

    @property
    def was_completed(self) -> bool:
        """Whether the script has run to its end, and its user has started it again."""
        return self.loaded.start.kind is StartKind.FINISHED

    def doubt(self, reason: str) -> None:
        """Warn that "a resume may not be exact, because" of `reason`. Any rank; rank 0 hears of it at a save."""
        self._doubts.add(reason)
        self._show_doubts([reason])

    def _show_doubts(self, reasons: list[str]) -> None:
        for reason in reasons:
            self._note_once(warning("resume-in-doubt", f"a resume may not be exact, because {reason}"))

    @contextmanager
    def training(self) -> Iterator[None]:
        """Context of a fit. A script that logs its error and exits with 0 has not completed. Any rank."""
        self.caught_error = None
        self._has_training_stepped = False
        try:
            yield
        except HpctrainError as error:
            self.caught_error = error
            raise
        except Exception as error:
            if type(error).__name__ != "TrialPruned":  # by which Optuna ends a fit on purpose
                # Only its text: the traceback would keep the memory of the model.
                self.caught_error = RuntimeError(f"the last training has ended with {type(error).__name__}: {error}")
            raise
        finally:
            self.checks = None
            if self.resume_check:
                self.resume_check.end()

    def check_dataset(self, dataset: Any, sampler: Any, training: int, *, with_content: bool = True) -> None:
        """See `ResumedSamples.add`."""
        if self.settings.run.checks:
            from hpctrain.checks.samples.resumed_samples import ResumedSamples

            ResumedSamples.of(self).add(dataset, sampler, training, with_content=with_content)

    def check_steps(self, model: Any, wrapper: Any, optimizers: Sequence[Any], num_replicas: int) -> None:
        """Begin the `TrainerChecks` of a training."""
        if self.settings.run.checks:
            from hpctrain.checks.steps.trainer_checks import TrainerChecks

            self.checks = TrainerChecks(self, model, wrapper, optimizers, num_replicas)

    def agree_on_step(self, values: Mapping[str, float], *, local_samples: int, epoch: int, epochs_done: float) -> None:
        """End a step, and find out what is due. "loss" is averaged over the ranks; other values are those of rank 0.

        `epoch` is that of the step. `epochs_done` includes the fraction of it that is done, if that is known.
        """
        if not self._has_training_stepped:
            self._has_training_stepped = True
            self.confirm_resume()
            self.optimizer_edits.after_step()
        self.set_epoch(epoch, epochs_done)
        weight = local_samples or 1
        sums = self._agree(MetricSums({"loss": values.get("loss", 0.0) * weight, "weight": weight}, local_samples))
        local_loss = values.get("loss", nan)
        if "loss" in values:
            values = {**values, "loss": sums.metrics["loss"] / sums.metrics["weight"]}
            self.final["train_loss"] = values["loss"]
        self.step_end.warn_of_losses({"loss": values.get("loss", 0.0)})
        if self.checks:
            self.checks.after_step(local_loss)
        self.count_step(values, samples=sums.samples)

    def confirm_finished(self) -> None:
        """A finished training is loaded, and not repeated. Raises InputError if its data or options are others."""
        self.confirm_resume()
        self.optimizer_edits.without_step()

    def vote(self) -> None:
        """Agree on stops and saves between steps."""
        self._agree(MetricSums.zero(()))

    def _agree(self, sums: MetricSums) -> MetricSums:
        with self.step_parts.communicating():
            agreed = agree(Synchronous(self.world, self.world), sums, self.step_end.votes())
        self.step_end.accept(agreed.votes)
        return agreed.sums

    @property
    def is_ending(self) -> bool:
        """Whether `save_or_stop` would end the script: on request, or at the step limit."""
        return self.step_end.is_stopping or self.wants_end or 0 < self.settings.max_steps <= self.num_steps

    @property
    def is_save_due(self) -> bool:
        """Whether `save_or_stop` would save. It is the same on all ranks."""
        return self.is_ending or self.step_end.is_due()

    def check_weights(self, model: Any) -> None:
        """Before a save: raise NonFiniteLossError on all ranks if one has weights that are NaN."""
        for names in self.world.comm.gather_objects(nan_parameters(model)):
            if names:
                raise not_finite_error(self.num_steps, names)

    def make_room(self, num_bytes: int, what: str) -> None:
        """Before this rank copies `num_bytes`, or 0, to the host: raise MemoryShortage on all ranks if one cannot.

        `what` is for the message, such as "a copy of the weights".
        """
        make_room(self.world, self.saver, num_bytes, what)

    def save_or_stop(self) -> None:
        """Write the checkpoint or snapshot that is due. Raises SystemExit if the run `is_ending`."""
        if not self.is_ending:
            self.step_end.save_what_is_due()
            return
        self.step_end.save()
        is_stopped = self.step_end.is_stopping
        if is_stopped:
            self.step_end.note_stop()
        self.finish(is_stopped=is_stopped)
        sys.exit(Preempted.exit_code if is_stopped else 0)

    def save_now(self) -> None:
        """Write a checkpoint even if this step has one, as at the end of a fit."""
        self.step_end.mark_changed()
        self.step_end.save()
        self.saver.end()  # snapshots are older, and what follows may need their memory

    def checkpoint_state(self, *, is_snapshot: bool = False) -> CheckpointState:
        """See `SavedLoop`."""
        epochs: CheckpointState = {"trainer_epoch": self._epoch, "epochs_done": self._epochs_done}
        doubts = sorted(set[str]().union(*self.world.comm.gather_objects(self._doubts)))
        self._show_doubts(doubts)
        folders = self.library_folders.state()
        options: CheckpointState = {"optimizer_options": {**self.optimizer_edits.recorded}}
        return {
            "trainer": self.trainer,
            "world_size": self.world.size,
            "doubts": doubts,
            **epochs,
            **options,
            **folders,
        }

    def snapshots(self) -> Snapshots:
        """An adapter tracks all its arrays."""
        yield from ()

    # The end

    @property
    def is_stopped_by_script(self) -> bool:
        """Whether the script has heard a request, so that its end, with any exit code, is no completion or failure."""
        return bool(self.stop_request) and self.stop_request.script_listens and not self.summary

    def finish(self, *, is_stopped: bool) -> None:
        """Write the summary, unless that is done. All ranks, which may come hours apart."""
        if self.summary:
            return
        self._stack_watch.has_ended = True
        self.session.world.comm.idle_barrier()
        is_stopped = any(self.world.comm.gather_objects(is_stopped))
        if not all(self.world.comm.gather_objects(self._transaction.is_pending)):
            self._transaction.commit(self)  # on ranks that have made no step
        self.begin_training()
        facts = {
            "epochs": self._epochs_done,
            "strategy": "",
            "trainer": self.trainer or "torch",
            **self.meter.summary(),
            **self.step_parts.summary(),
        }
        self.reports.end("preempted" if is_stopped else "completed", facts)

    def report_stop(self) -> None:
        """In place of `finish`, before rank 0 alone ends a plain script."""
        if not self._transaction.is_pending:
            summary = {"status": "preempted", "steps": self.num_steps, "strategy": "", "trainer": "torch"}
            summary.update(world_size=self.world.size, num_nodes=self.world.num_nodes)
            if self.info:  # by this `watch` tells it from the summary of an earlier start
                summary["startup_seconds"] = self.info.startup_seconds
            write_json(self.run_dir.summary, summary)
        elif self.supervised:
            self.supervised.on_end_without_summary("preempted")

    def _on_stall(self, headline: str) -> None:
        """Unless the user has said how long is too long, the timeout of the script's backend decides."""
        comm = self.settings.comm
        has_limit = comm.model_fields_set & {"stall_seconds", "stall_action"} == {"stall_seconds"}
        if comm.stall_action == "stop" or (has_limit and self.supervised and self.info):
            tell_failure(f"stall: {headline}", is_rank_killed=True)
            self.session.write_failure(CommunicationError(headline))
            self._abort(headline, CommunicationError.exit_code)

    def _abort(self, cause: str, code: int) -> NoReturn:
        has_reported()
        if self.supervised:
            tell_failure(cause, code, is_rank_killed=True)
            time.sleep(_SECONDS_FOR_SUPERVISOR)
        self.session.world.comm.abort(code)
