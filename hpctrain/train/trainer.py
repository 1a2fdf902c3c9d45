"""The trainer: runs epochs, steps, evaluations and checkpoints in order."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass, field, replace
from math import isfinite, isnan, nan
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.checkpoint.snapshot import take_snapshot
from hpctrain.checkpoint.weights import EMA
from hpctrain.collectives.group import Group
from hpctrain.comm.operation import Op
from hpctrain.data.batch import Batch
from hpctrain.data.loader import Loader, UnreadBatch
from hpctrain.data.sources.retries import Retries
from hpctrain.errors import HpctrainError, InputError
from hpctrain.job.metrics import OpenNames
from hpctrain.job.settings import Parallel, Schedule, Training
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.parallel.moving_average import MovingAverage
from hpctrain.parallel.optimizers.modes import OptimizerModes
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.state import shards
from hpctrain.parallel.step import MetricSums
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.reporters.reporter import StepRecord
from hpctrain.run.run import Run
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.saving.keep_best import BestCheckpoint
from hpctrain.run.saving.model_state import ModelState
from hpctrain.run.votes import AgreedVotes, Interruption, Votes, late_sums, meet
from hpctrain.train.engines.engine import Engine
from hpctrain.train.job_task import TrainingData
from hpctrain.train.logged_figures import LoggedFigures
from hpctrain.train.patience import Plateaus
from hpctrain.train.scores.score import Scorer
from hpctrain.train.step import ADVICE, name_non_finite, non_finite_gradient, train_step
from hpctrain.train.task import Callback

if TYPE_CHECKING:  # jobs with a fixed strategy do not need this slow import
    from hpctrain.costs.mesh_step import MeshStep
    from hpctrain.train.balance import Balance

log = logging.getLogger("hpctrain")

_MOST_SKIPPED = 10  # maximum number of consecutive skipped steps, or an epoch if that is more


@dataclass
class Trainer:
    """The loop of every job, from its first step to its end. All ranks create one, and call `fit`.

    It implements `SavedLoop`.

    Attributes:
        run: reports, writes the checkpoints, and has the stop requests.
        training: its length, and when it evaluates.
        learning_rate: that after a number of steps, of so many in all.
        parallel: the settings of `synchronizer`, with those that were chosen automatically.
        synchronizer: how ranks divide the work; it is already applied to the engine's model.
        engine: model and optimizer.
        data: the training and test data.
        train_loader: its batches.
        test_loader: makes the batches of the test data for a group of ranks; None if there is no test data for them.
        batch_size: of the global batch.
        state: the entries of a checkpoint that identify the run.
        model_state: None if the run tracks the model.
        model_name, numbers: for the header, e.g. "cnn" and "float32, torch".
        scorer: computes the figures of steps and evaluations.
        expected: the forecast for a step; None if the model was not timed.
        trial_steps: seconds of a step of the candidates that `parallel.strategy=auto` has timed.
        notes: for the user, on how the ranks share the work.
        balance: divides batches by the speeds of the ranks; None: they are divided equally.
        retries: of remote data, whose loaders defer their errors; None: all data are local.
        callbacks: of the task, on all ranks.
        schedule: for "plateau", whose reductions `learning_rate` does not know.
        early_stop: the entry `early_stopping` of the summary, if that has ended the run.
        weights_sha256: hash of the final weights; empty after a `QuickStop`.
        read_error: why ranks have stopped, if it was for remote data; the same on all.
    """

    run: Run
    training: Training
    learning_rate: Callable[[int, int], float]
    parallel: Parallel
    synchronizer: Synchronizer
    engine: Engine
    data: TrainingData
    train_loader: Loader
    test_loader: Callable[[Group], Loader | None]
    batch_size: int
    state: Mapping[str, Any]
    model_state: ModelState | None
    model_name: str
    numbers: str
    scorer: Scorer
    expected: MeshStep | None = None
    notes: Sequence[str] = ()
    balance: Balance | None = None
    retries: Retries | None = None
    callbacks: Sequence[Callback] = ()
    schedule: Schedule = field(default_factory=Schedule)
    trial_steps: Mapping[str, float] = field(default_factory=dict)
    early_stop: Mapping[str, Any] = field(default_factory=dict, init=False)
    weights_sha256: str = field(default="", init=False)
    read_error: HpctrainError | None = field(default=None, init=False)

    saves_generators = False  # each pass seeds them
    advice = ADVICE

    def __post_init__(self) -> None:
        self._step_end = self.run.step_end
        self._step_end.follow(self)
        for service in self.run.services:
            service.on_job(self.synchronizer)
        self.timer, self.final = self.run.timer, self.run.final
        self.run.epoch_of_step = lambda step: max(step - 1, 0) // self.train_loader.batches_per_epoch
        self._evaluated_step = -1
        self._evaluation: dict[str, float] = {}  # the newest, until the callbacks have got it
        self._is_ended = False  # whether `run.stop()` has completed the run
        self._meeting: int | None = None  # the step at whose end all ranks meet
        self._votes = Votes()  # votes of all ranks: what to do when they meet
        self._num_skipped = 0  # number of consecutive skipped steps
        self._unread: tuple[int, HpctrainError] | None = None  # this rank's first failed read, after so many steps
        self.average = MovingAverage(self.synchronizer, self.training.ema, EMA) if self.training.ema else None
        self.best: BestCheckpoint | None = None
        self._watch_metrics()
        self._modes = OptimizerModes(self.synchronizer.optimizers)
        # Also if ranks do not step together, because all of them need the result.
        self._all_evaluate = bool(self._plateaus or self.best or self.average or self.callbacks)
        self._all_evaluate |= bool(self.scorer.names) or self.run.is_observed

    def _watch_metrics(self) -> None:
        """Raises SettingsError, on all ranks, for the name of a metric that the job does not have."""
        run, names, terms = self.run, [], getattr(self.engine, "terms", ())
        if self.training.early_stopping or self.schedule.name == "plateau" or run.settings.checkpoint.keep_best:
            means = self.scorer.means(MetricSums.zero(self.engine.metrics))
            has_test = self.test_loader(self.plan.axes["data"]) is not None
            evaluated = means | dict.fromkeys(self.scorer.names, nan)
            names = [*_named("test", evaluated if has_test else {}), *_named("train", {} if run.privacy else means)]
        may_log = any(not type(callback).__module__.startswith("hpctrain.") for callback in self.callbacks)
        if may_log or self.scorer.metric_objects:
            names = OpenNames(names)
        if run.settings.checkpoint.keep_best:
            test_data = self.data.test_fingerprint
            if run.settings.checkpoint.keep_best.removeprefix("test_") in self.training.metrics:
                test_data += self.training.positive_class  # the F1 of the other class cannot be compared
            self.best = BestCheckpoint(run.settings.checkpoint, run.run_dir, run.world.comm, names, terms, test_data)
            self._step_end.watch_best(self.best)
        self._plateaus = Plateaus(self.training, self.schedule, names, terms)
        watched = self._plateaus.watched + ([self.best.metric.name] if self.best else [])
        self._logged = LoggedFigures(run, [name for name in watched if name not in names])

    @property
    def step(self) -> int:
        """Number of completed steps."""
        return self.run.num_steps

    @property
    def plan(self) -> Plan:
        """How ranks divide the work."""
        return self.synchronizer.plan

    def start_at(self, step: int, state: Mapping[str, Any], *, is_newest: bool) -> None:
        """Continue an earlier run after this number of steps.

        `state`: that of its checkpoint. `is_newest`: whether the run directory needs no copy of that checkpoint.
        """
        self.run.num_steps = step
        epoch, self._is_ended = state.get("epoch", {}), bool(state.get("is_ended"))
        self._plateaus.load(state)
        self._logged.load(state)
        if is_newest:
            self._step_end.mark_loaded()
        if epoch.keys() == {*self.engine.metrics, "samples"} and not self.run.privacy:  # older versions have others
            sums = {name: float(epoch[name]) for name in self.engine.metrics}
            self._step_end.add_to_epoch(MetricSums(sums, int(epoch["samples"])))
            self.final.update(_named("train", self.scorer.means(self._epoch_sums)))

    @property
    def total_steps(self) -> int:
        """Steps of the whole job, including those of earlier runs."""
        return self.training.max_steps or self.training.epochs * self.train_loader.batches_per_epoch

    @property
    def epoch(self) -> int:
        """The epoch of the next step, from 0."""
        return self.step // self.train_loader.batches_per_epoch

    def fit(self) -> str:
        """Train to the end, or until a rank is asked to stop or cannot read; returns the status of the summary.

        All ranks. A checkpoint is on disk when it returns. Raises NonFiniteLossError, CheckpointError, and errors of
        the model. For remote data it raises, on all ranks and after a checkpoint, DataError if they are wrong or gone,
        and StoreUnavailableError if they were not available for a single step.
        """
        first_step = self.step
        if self.step and not self.run.saver.is_from_snapshot:
            self._step_end.save()  # so that a resumed run continues from here, even if this one fails soon
        was_ended = self._is_ended
        if self.best and self.step < self.total_steps and not was_ended:
            self.best.go_on()
        for callback in self.callbacks:
            callback.on_start(self.run, self.engine.module)
        if self.training.evaluate_at_start and not self.step:
            self._evaluate_initial_weights()
        # A run preempted at this step exited before evaluating.
        stopped = was_ended or (bool(self.step) and self._evaluation_is_due() and self._evaluate_on_the_way())
        self.timer.restart()  # earlier time does not belong to the first step
        while self.step < self.total_steps and not stopped:
            stopped = self._run_epoch()
            if self.balance and not stopped and self.step < self.total_steps:
                self.balance.adjust(self.run.note)
                self.timer.restart()  # ranks waited for each other
            stopped = stopped or (self._evaluation_is_due() and self._evaluate_on_the_way())
        stopped = stopped and self.step < self.total_steps and not (self._is_ended or self.early_stop)
        if self._is_ended != was_ended:
            self._step_end.mark_changed()
        if not stopped:
            self._use_weights_to_evaluate()
        if not self.read_error:
            self._step_end.save()  # before an evaluation, which may be long
        if not stopped:
            self.run.quick_stop.cancel()
        if not self.run.quick_stop:
            stopped = self._evaluate_and_hash(stopped)
        if (error := self.read_error) and (self.step == first_step or isinstance(error, InputError)):
            if self.step:
                error.args = (f"{error}. The run is saved after step {self.step}",)
            raise error
        if not stopped:
            self.scorer.note_failures(self.plan.world)
        if not stopped and not self.early_stop:
            self._judge()
        if not self._is_ended:
            self._call_back_evaluation()
        for callback in () if stopped else self.callbacks:
            callback.on_end(self.run, self.engine.module)
        return "preempted" if stopped else "completed"

    def _evaluate_initial_weights(self) -> None:
        """Only report them: callbacks and patience would change the training. After a stop request one step follows."""
        with CountedSamples(count=False):  # for metrics that a task updates itself, and a callback resets
            self._evaluate(self.plan.axes["data"])
        self._evaluation = {}

    def _evaluate_and_hash(self, stopped: bool) -> bool:
        """Returns whether the run has stopped, before the evaluation or in it."""
        with self._evaluated_weights():
            if not stopped and not self._evaluate(self.plan.axes["data"]):
                stopped = True
                self._note_stop()
            if not self.average and not self.run.quick_stop:
                self.weights_sha256 = self.synchronizer.state.weights_sha256()
        if self.average and not self.run.quick_stop:
            with self.synchronizer.state.consensus(whole_layers=False):
                self.weights_sha256 = self.synchronizer.state.weights_sha256()
        return stopped

    def _run_epoch(self) -> bool:
        """Run the rest of the epoch, or until batches are divided again; returns whether ranks agreed to stop."""
        per_epoch = self.train_loader.batches_per_epoch
        stop = self.total_steps - self.epoch * per_epoch  # the job must not wait for a batch that it will not use
        with closing(self.train_loader.epoch(self.epoch, self.step % per_epoch, stop)) as batches:
            while self.step < self.total_steps and (batch := self._next(batches)) is not None:
                if self._stops_before(batch):
                    return True
                if self.step % per_epoch == 0:
                    self._step_end.epoch_sums = {}
                # A rank that does not step together with the others goes on without samples until they meet.
                if self._run_step(batch.placeholder(0) if isinstance(batch, UnreadBatch) else batch):
                    return True
                if self.balance and self.balance.is_due:
                    break
                if self._evaluation_is_due() and self.step % per_epoch:
                    if self.train_loader.has_thread:
                        break  # its thread may read the same files as the evaluation
                    if self._evaluate_on_the_way():
                        return True
        return False

    def _next(self, batches: Iterator[Batch]) -> Batch | None:
        with self.timer.section("data"):
            return next(batches, None)

    def _stops_before(self, batch: Batch) -> bool:
        """Whether ranks have stopped, because one of them could not read its part of this batch.

        They vote before the step, which cannot be undone: so a continued run has the bits of an undisturbed one.
        """
        if isinstance(batch, UnreadBatch):
            self._unread = self._unread or (self.step, batch.error)
        if self.retries is None or not self.plan.execution_mode.together:
            return False
        with self.timer.section("data"):
            if not self.plan.world.all_reduce(np.array([self._unread is not None], np.int64), Op.MAX)[0]:
                return False
        self._agree_on_read_error()
        self._save_and_stop()
        return True

    def _agree_on_read_error(self) -> bool:
        """Whether some rank could not read; then `step` goes back to its last step with samples. All ranks."""
        if self.retries is None:
            return False
        unread = [own for own in self.plan.world.comm.gather_objects(self._unread) if own]
        if unread:
            self.retries.cancel()  # the prefetcher may still be trying
            self.run.num_steps = min(self.step, *(step for step, _ in unread))
            errors = [error for _, error in unread]
            self.read_error = next((error for error in errors if isinstance(error, InputError)), errors[0])
            self.read_error.is_everywhere = True
        return bool(unread)

    def _agree_on_end(self) -> bool:
        """Whether a callback or a rehearsal has called `run.stop()` on some rank. All ranks."""
        if self.callbacks or self.run.is_observed:
            self._is_ended = bool(self.plan.world.all_reduce(np.array([self.run.wants_end], np.int64), Op.MAX)[0])
        return self._is_ended

    def _call_back_evaluation(self) -> None:
        metrics, self._evaluation = self._evaluation, {}
        if not metrics or self._logged.called_step == self.step:
            return
        self._logged.called_step = self.step
        for callback in self.callbacks:
            callback.on_evaluate(self.run, self.engine.module, metrics)

    def _save_and_stop(self) -> None:
        if self._agree_on_end():
            return
        if self.step:
            self._step_end.save()  # first, because the job may be killed soon after a signal
        self._note_stop()

    def _run_step(self, batch: Batch) -> bool:
        run, rate = self.run, self.learning_rate(self.step, self.total_steps) * self._plateaus.factor
        is_logged = (self.step + 1) % run.settings.run.log_every == 0 or self.step + 1 == self.total_steps
        self.synchronizer.measures_norm = is_logged
        for service in run.services:
            service.on_batch((batch.ids, batch.inputs, batch.targets), len(batch))
        mine = self._step_end.votes()
        if self._unread:
            mine = replace(mine, stop=True)
        if (class_weights := getattr(self.engine, "class_weights", None)) and not run.privacy:
            with self.timer.section("compute"):
                class_weights.begin_step(batch.targets, self.plan.world if self.plan.execution_mode.together else None)
        self._modes.switch(trains=True)
        agreed = train_step(self.engine, self.synchronizer, batch, rate, self.timer, mine)
        if run.privacy:  # its epoch was a secret key
            batch = replace(batch, epoch=self.epoch)
        if agreed.is_finite:
            self._num_skipped = 0
            if self.average:
                with self.timer.section("optimizer"):
                    self.average.update()
        else:
            self._handle_non_finite(batch, agreed)
        self.run.num_steps += 1
        seconds = self.timer.end_step()
        together = self._meet(agreed.votes)
        late = (
            late_sums(self.plan.execution_mode, self.engine.metrics)
            if together
            else MetricSums.zero(self.engine.metrics)
        )
        self._step_end.add_to_epoch(agreed.sums + late if agreed.is_finite else late)
        norm = {"gradient_norm": self.synchronizer.gradient_norm} if is_logged and agreed.is_finite else {}
        record = self._record(batch, agreed.sums + late, rate, seconds, norm)
        for callback in self.callbacks:
            callback.on_step(run, self.engine.module, record.metrics)
        stops = self._agree_on_stop(together)
        is_preempted = stops and not self._is_ended
        self._step_end.finish_step(
            record,
            must_save=is_preempted and self.step > 0,
            may_save=together and not stops,
            is_last=self.step >= self.total_steps,
        )
        if is_preempted:
            self._note_stop()
        return stops

    def _agree_on_stop(self, has_met: bool) -> bool:
        """Whether this step is the last: by a vote, for a failed read, or since a callback has just ended the run."""
        mode = self.plan.execution_mode
        stops = has_met and (self._votes.stop or self._votes.end)
        if has_met and not mode.together:
            stops = self._agree_on_read_error() or stops
        if mode.together or stops:
            stops = self._agree_on_end() or stops
        if has_met and not stops:
            self._step_end.accept(self._votes)
        return stops

    def _meet(self, votes: Votes) -> bool:
        """Whether all ranks are together after this step, because one of them voted. All ranks that step together."""
        if self._meeting == self.step - 1:
            self._meeting = None  # the meeting is over
        is_last, saves = self.step == self.total_steps, self.run.saver.is_due_by_steps(self.step)
        is_due = votes or self.plan.execution_mode.has_met or is_last or saves or self.run.saver.is_due
        is_due = is_due or (self._all_evaluate and self._evaluation_is_due())
        if self._meeting is None and is_due:
            self._meeting, self._votes = meet(self.plan.execution_mode, self.step, votes)
        return self._meeting == self.step

    def _note_stop(self) -> None:
        if self.retries is not None:
            self.retries.cancel()
        if self.read_error is not None:
            self.run.note(f"{self.read_error}: stops after step {self.step}")
            return
        self._step_end.note_stop()

    def _handle_non_finite(self, batch: Batch, agreed: AgreedVotes) -> None:
        self.engine.means(agreed.sums)  # raises if the weights of a task are the cause
        if agreed.has_finite_loss:
            error = non_finite_gradient(self.plan, batch, self.step + 1)
        else:
            error = name_non_finite(self.engine, self.plan, batch, self.step + 1)
        if self.training.on_nan == "stop":
            error.args = (f"{error}. {ADVICE}, or training.on_nan=skip",)
            raise error
        self._num_skipped += 1
        if self._num_skipped >= max(_MOST_SKIPPED, self.train_loader.batches_per_epoch):
            error.args = (
                f"{error}. {self._num_skipped} steps in a row were skipped for this reason, with all samples: the "
                f"weights cannot recover. {ADVICE}, and continue from an earlier checkpoint",
            )
            raise error
        note = f"step {self.step + 1} skipped: {error}"
        self.run.note(note)
        if not self.run.reporters:  # if ranks do not step together, no other rank knows it
            log.warning("%s", note)

    def _record(
        self, batch: Batch, sums: MetricSums, rate: float, seconds: dict[str, float], more: Mapping[str, float]
    ) -> StepRecord:
        # All stages of a pipeline compute the same samples, and so do ranks that divide layers or images.
        is_first = not any(self.plan.axes[axis].rank for axis in ("pipeline", "tensor", "domain"))
        privacy, own = self.run.privacy, len(batch) if is_first else 0
        if privacy:  # the real size of a batch is secret
            own = 0 if self.plan.world.rank else privacy.batch_size
        if self.balance:
            self.balance.add(seconds, len(batch))
        self.final.update({} if privacy else _named("train", self.scorer.means(self._epoch_sums)))
        means = {} if privacy else self.scorer.means(sums)
        self.scorer.note_failures()
        return self._step_end.record_step(
            {**means, **more, "learning_rate": rate},
            epoch=batch.epoch,
            samples=privacy.batch_size if privacy else sums.samples,
            local_samples=own,
            tokens=sums.tokens,
            seconds=seconds,
        )

    @property
    def _epoch_sums(self) -> MetricSums:
        sums = self._step_end.epoch_sums
        if not sums:
            return MetricSums.zero(self.engine.metrics)
        return MetricSums({name: total for name, (total, _) in sums.items()}, samples=int(sums["loss"][1]))

    def _evaluation_is_due(self) -> bool:
        if steps := self.training.evaluate_every_steps:
            return self.step % steps == 0
        every = self.training.evaluate_every
        ended = self.step % self.train_loader.batches_per_epoch == 0
        return bool(every) and ended and self.epoch % every == 0

    def _evaluate_on_the_way(self) -> bool:
        """Evaluate on some ranks, without waiting for the others in asynchronous execution.

        Returns whether ranks agreed to stop meanwhile; a rank that evaluates alone agrees with the others in its next
        step.
        """
        mode = self.plan.execution_mode
        if not (mode.evaluates or self._all_evaluate) or self.step >= self.total_steps:  # at the end, all evaluate
            return False
        group = self.plan.axes["data"] if self._all_evaluate else mode.evaluators
        together = group.size == self.plan.axes["data"].size
        if together:
            self._use_weights_to_evaluate()
        with self._evaluated_weights() if together else nullcontext():
            stops = not self._evaluate(group) and together
        if stops:
            self._save_and_stop()
        else:
            self._judge()
            self._call_back_evaluation()
            stops = self._agree_on_end() or bool(self.early_stop)
        self.timer.restart()  # time of the evaluation does not belong to the next step
        return stops

    def _use_weights_to_evaluate(self) -> None:
        """A schedule-free optimizer has other weights for that, which the best and the last checkpoint need too."""
        if self._modes.switch(trains=False):
            self._step_end.mark_changed()

    def _evaluated_weights(self) -> AbstractContextManager[None]:
        return self.average.in_model() if self.average else self.synchronizer.state.consensus(whole_layers=False)

    def _judge(self) -> None:
        """Draw the conclusions from an evaluation. All ranks.

        Its checkpoint is written before callbacks get the result, because a continued run repeats the evaluation.
        They come first only if they may log a watched figure.
        """
        run, best, is_due = self.run, self.best, self._evaluation_is_due()
        if not (best or self._plateaus):
            return
        if self._logged.names and not self._is_ended:
            self._call_back_evaluation()
            self._logged.note_missing()
            self._agree_on_end()
        # Only rank 0 may know all training samples.
        figures = self.plan.world.comm.gather_objects(self._known_figures())[0]
        if is_due and self.step < self.total_steps:  # after the last step, a longer run counts it when it starts
            if note := self._plateaus.add(self.step, figures):
                run.note(note)
            self.early_stop = self._plateaus.early_stop()
        if best:
            self._step_end.keep_if_best(figures.get(best.metric.name, nan), is_extra=not is_due)
        if stop := self.early_stop:
            self._step_end.save()
            run.note(
                f"early stopping after step {self.step:,}: {stop['metric']} has not improved since step "
                f"{stop['step']:,}; to go on, set training.early_stopping.patience={stop['since'] + 1} or more"
            )

    def _known_figures(self) -> dict[str, float]:
        """A metric that has failed must not use up the patience, as that of a model whose loss is NaN does."""
        figures = {name: value for name, value in self.final.items() if name not in self._logged.names}
        figures.update(self._logged.current())
        if isnan(figures.get("test_loss", 0.0) + figures.get("train_loss", 0.0)):
            return figures
        return {name: value for name, value in figures.items() if not isnan(value)}

    def _evaluate(self, group: Group) -> bool:
        """Returns whether it was completed, because ranks did not stop it.

        All ranks of `group`, and of their replicas.
        """
        loader = self.test_loader(group)
        if self._evaluated_step == self.step or loader is None:
            return True
        start, mode = time.perf_counter(), self.plan.execution_mode
        everybody = self.plan.world if group is self.plan.axes["data"] else group
        interruption = Interruption(
            everybody, lambda: bool(self.run.stop_request) or loader.error is not None or mode.is_waited_for()
        )
        scores = self.scorer.evaluate(group, loader, self.batch_size, interruption.is_agreed)
        self.scorer.note_failures(everybody)
        if loader.error is not None:
            self._unread = self._unread or (self.step, loader.error)
        is_unread = self._agree_on_read_error() if everybody.size == self.plan.world.size else loader.error is not None
        if scores is None or is_unread:
            return False
        self._evaluated_step = self.step
        self._evaluation = _named("test", scores.figures)
        self._step_end.record_evaluation(
            self._evaluation,
            epoch=self.run.epoch_of_step(self.step),
            samples=scores.samples,
            seconds=time.perf_counter() - start,
            **self.plan.weight_sync.metrics(),
        )
        return True

    def checkpoint_state(self) -> dict[str, Any]:
        """See `SavedLoop`."""
        sums = {name: total if isfinite(total) else f"{total}" for name, total in self._epoch_sums.metrics.items()}
        epoch = {**sums, "samples": self._epoch_sums.samples}  # JSON has no NaN, which a metric may be
        state = {"epoch": epoch, **self.state, **self._plateaus.state(), **self._logged.state()}
        return {**state, "is_ended": True} if self._is_ended else state

    def snapshots(self) -> Snapshots:
        """The model, unless the run tracks it, and its moving average."""
        if self.model_state:
            yield from self.model_state.snapshots()
        if self.average:
            comm = self.plan.world.comm
            yield take_snapshot(comm, shards(comm, self.average.segments()))


def _named(part: str, means: Mapping[str, float]) -> dict[str, float]:
    """E.g. "test_loss"."""
    return {f"{part}_{name}": mean for name, mean in means.items()}
