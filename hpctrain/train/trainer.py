"""The trainer: runs epochs, steps, evaluations and checkpoints in order.

`step.py` computes a step, `stops.py` decides whether it is the last, and `monitor.py` acts on the metrics.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from dataclasses import dataclass, field, replace
from functools import cache, partial
from math import isfinite, nan
from typing import TYPE_CHECKING, Any, cast

from hpctrain.base.composing import unless_idle
from hpctrain.base.notes import warning
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.checkpoint.weights import EMA
from hpctrain.collectives.group import Group
from hpctrain.data.batch import Batch
from hpctrain.data.loader import Loader, UnreadBatch
from hpctrain.data.sources.retries import Retries
from hpctrain.errors import InputError
from hpctrain.job.metrics import OpenNames
from hpctrain.job.settings import Parallel, Schedule, Training
from hpctrain.parallel.checks.counted_samples import CountedSamples
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.parallel.moving_average import MovingAverage
from hpctrain.parallel.optimizers.modes import OptimizerModes
from hpctrain.parallel.plan import Plan
from hpctrain.parallel.state import WholeState
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.reporters.reporter import EndedStep
from hpctrain.run.run import Run
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.saving.model_state import ModelState
from hpctrain.run.saving.save_layout import SaveLayout
from hpctrain.run.votes import AgreedVotes, Interruption, late_sums
from hpctrain.train.canary.canary import ENTRY, Canary
from hpctrain.train.data_advice import DataWaits
from hpctrain.train.engines.engine import Engine
from hpctrain.train.job_task import TrainingData
from hpctrain.train.monitor import MetricMonitor
from hpctrain.train.non_finite import ADVICE, name_non_finite, non_finite_gradient
from hpctrain.train.scores.score import Scorer
from hpctrain.train.step import JobStep
from hpctrain.train.stops import JobStops
from hpctrain.train.task import Callback, Task
from hpctrain.train.task_kind import IncludedTask
from hpctrain.train.unused_blocks import note_unused_blocks

if TYPE_CHECKING:  # only the jobs that use these import them
    from hpctrain.checks.resume.task_check import TaskCheck
    from hpctrain.checks.steps.step_checks import StepChecks
    from hpctrain.costs.mesh_step import MeshStep
    from hpctrain.train.balance import Balance
    from hpctrain.train.tasks.torch_task_unfreezing import TaskUnfreezing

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
        data_rows: for the header: what is done to the inputs, and where the validation data come from.
        scorer: computes the figures of steps and evaluations.
        canary: shows whether a model that is rebuilt from a checkpoint is the one that was saved; None: off.
        expected: the forecast for a step; None if the model was not timed.
        trial_steps: seconds of a step of the candidates that `parallel.strategy=auto` has timed.
        notes: for the user, on how the ranks share the work.
        balance: divides batches by the speeds of the ranks; None: they are divided equally.
        retries: of remote data, whose loaders defer their errors; None: all data are local.
        callbacks: of the task, on all ranks.
        schedule: for "plateau", whose reductions `learning_rate` does not know.
        keep_samples: gives the data the memory that a step has left, for so many more epochs. All ranks.
        free_stored_samples: see `OpenedData`.
        data_waits: None if `data.workers` could not help.
        has_own_model: whether a user's code computes, which a resume compares with that of the save.
        weights_sha256: hash of the final weights; empty after a `QuickStop`.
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
    canary: Canary | None
    expected: MeshStep | None = None
    notes: Sequence[str] = ()
    balance: Balance | None = None
    retries: Retries | None = None
    callbacks: Sequence[Callback] = ()
    unfreezing: TaskUnfreezing | None = None
    schedule: Schedule = field(default_factory=Schedule)
    trial_steps: Mapping[str, float] = field(default_factory=dict)
    keep_samples: Callable[[float], None] = lambda num_epochs: None
    free_stored_samples: Callable[[], None] = lambda: None
    data_waits: DataWaits | None = None
    has_own_model: bool = False
    data_rows: tuple[str, str] = ("", "")
    weights_sha256: str = field(default="", init=False)

    saves_generators = False  # each pass seeds them
    advice = ADVICE

    def __post_init__(self) -> None:
        # Take over the run.
        run = self.run
        self._step_end, self.timer, self.final = run.step_end, run.timer, run.final
        self._step_end.follow(self)
        run.epoch_of_step = lambda step: max(step - 1, 0) // self.train_loader.batches_per_epoch
        for service in run.services:
            service.on_job(self.synchronizer)

        # For steps.
        is_observed = bool(self.callbacks) or run.is_observed
        self.stops = JobStops(run, self.plan, self.retries, may_end=is_observed)
        self._observes_steps = is_observed and any(
            self.plan.world.comm.gather_objects(run.is_observed or any(map(_has_own_step, self.callbacks)))
        )
        self.average = MovingAverage(self.synchronizer, self.training.ema, EMA) if self.training.ema else None
        self._average_layout = SaveLayout()
        self._num_skipped = 0  # number of consecutive skipped steps
        self._keeps_samples = self._has_new_sums = False
        self._has_task = self.engine.task is not None
        self._note_once = cache(run.note)
        self._checks: StepChecks | None = None
        self._next_checked = 0  # the first step that `_checks` must see
        self._task_check: TaskCheck | None = None
        if self._has_task and run.settings.run.checks:
            self._open_checks()
        elif self.has_own_model and run.settings.run.checks:  # of `hpctrain.nn`
            self._open_task_check()

        # For evaluations.
        names, terms = self._metric_names(), self.engine.terms
        self.monitor = MetricMonitor(run, self.training, self.schedule, names, terms, self.data.test_fingerprint)
        self._modes = OptimizerModes(self.synchronizer.optimizers)
        self._evaluated_step = -1
        self._evaluation: dict[str, float] = {}  # the newest, until the callbacks have got it
        # Also if ranks do not step together, because all of them need the result.
        self._all_evaluate = bool(self.monitor.is_watching or self.average or is_observed or self.scorer.names)

    def _open_checks(self) -> None:
        from hpctrain.checks.steps.step_checks import StepChecks

        self._checks = StepChecks(self.run, lambda: [self.engine.module])
        self.run.at_end(self._checks.close)
        if not isinstance(self.engine.task, IncludedTask):
            self._open_task_check()
            reader: Any = getattr(self.data.train, "reader", None)
            if hasattr(reader, "watch"):  # a factory has built-in data
                self._checks.watch_draws(reader)

    def _open_task_check(self) -> None:
        from hpctrain.checks.resume.task_check import TaskCheck

        self._task_check = TaskCheck(self.run, has_stages=self.plan.axes["pipeline"].size > 1)
        self.run.services.insert(0, self._task_check)

    def _metric_names(self) -> list[str]:
        """Those that the job may watch; any name, if the user's code may log it."""
        names: list[str] = []
        if self.training.early_stopping or self.schedule.name == "plateau" or self.run.settings.checkpoint.keep_best:
            means = self.scorer.means(MetricSums.zero(self.engine.metrics))
            if self.test_loader(self.plan.axes["data"]) is not None:
                names += _named("test", means | dict.fromkeys(self.scorer.names, nan))
            if not self.run.privacy:
                names += _named("train", means)
        may_log = any(not type(callback).__module__.startswith("hpctrain.") for callback in self.callbacks)
        return OpenNames(names) if may_log or self.scorer.metric_objects else names

    @property
    def step(self) -> int:
        """Number of completed steps."""
        return self.run.num_steps

    @property
    def plan(self) -> Plan:
        """How ranks divide the work."""
        return self.synchronizer.plan

    @property
    def total_steps(self) -> int:
        """Steps of the whole job, including those of earlier runs."""
        return self.training.max_steps or self.training.epochs * self.train_loader.batches_per_epoch

    @property
    def epoch(self) -> int:
        """The epoch of the next step, from 0."""
        return self.step // self.train_loader.batches_per_epoch

    def start_at(self, step: int, state: CheckpointState, *, is_newest: bool) -> None:
        """Continue an earlier run after this number of steps.

        `state`: that of its checkpoint. `is_newest`: whether the run directory needs no copy of that checkpoint.
        """
        self.run.num_steps = step
        self.stops.is_ended = bool(state.get("is_ended"))
        self.monitor.load(state)
        if is_newest:
            self._step_end.mark_loaded()
        epoch = state.get("epoch", {})
        if epoch.keys() == {*self.engine.metrics, "samples"} and not self.run.privacy:  # older versions have others
            sums = {name: float(epoch[name]) for name in self.engine.metrics}
            self._step_end.add_to_epoch(MetricSums(sums, int(epoch["samples"])))
            self.final.update(_named("train", self.scorer.means(self._epoch_sums)))

    def fit(self) -> str:
        """Train to the end, or until a rank is asked to stop or cannot read; returns the status of the summary.

        All ranks. A checkpoint is on disk when it returns. Raises NonFiniteLossError, CheckpointError, and errors of
        the model. For remote data it raises, on all ranks and after a checkpoint, DataError if they are wrong or gone,
        and StoreUnavailableError if they were not available for a single step.
        """
        first_step, was_ended = self.step, self.stops.is_ended
        stopped = self._begin()

        # Train, with evaluations between the epochs.
        self._compose_step()
        self.timer.restart()  # earlier time does not belong to the first step
        while self.step < self.total_steps and not stopped:
            self.free_stored_samples()
            stopped = self._run_epoch()
            if self.balance and not stopped and self.step < self.total_steps:
                self.balance.adjust(self.run.note)
                self.timer.restart()  # ranks waited for each other
            if not stopped and self._evaluation_is_due():
                stopped = self._evaluate_on_the_way()

        # A run that has stopped at its last step, by `run.stop()` or by early stopping is complete.
        if self.step >= self.total_steps or self.stops.is_ended or self.monitor.early_stop:
            stopped = False
        if self.stops.is_ended != was_ended:
            self._step_end.mark_changed()
        return self._end(stopped, first_step)

    def _begin(self) -> bool:
        """Do what comes before the first step of this start; returns whether there is to be none."""
        if self.step and not self.run.saver.is_from_snapshot:
            self._step_end.save()  # so that a resumed run continues from here, even if this one fails soon
        if self.monitor.best and self.step < self.total_steps and not self.stops.is_ended:
            self.monitor.best.go_on()
        for callback in self.callbacks:
            callback.on_start(self.run, self.engine.module)
        self.run.confirm_resume()  # only now, because a callback may restore the split of the data
        if self.unfreezing:
            self.unfreezing.after_start()
            self._train_unfrozen()
        if self._task_check:
            self._task_check.start(self.engine, self.callbacks, self.data.train, Task)
        self._check_canary()  # only now, because callbacks may restore attributes of the model
        if self.training.evaluate_at_start and not self.step:
            self._evaluate_initial_weights()
        if self.stops.is_ended:
            return True
        if self.step and self._evaluation_is_due():  # a run preempted at this step exited before evaluating
            return self._evaluate_on_the_way()
        return False

    def _end(self, stopped: bool, first_step: int) -> str:
        """Do what comes after the last step of this start; returns the status."""
        # Save before the last evaluation, which may be long.
        if not stopped:
            self._use_weights_to_evaluate()
        if not self.stops.read_error:
            self._step_end.save()
        if not stopped:
            self.run.quick_stop.cancel()
        if not self.run.quick_stop:
            stopped = self._evaluate_and_hash(stopped)

        # An outage is only a preemption if the data are right, and this start has made a step.
        error = self.stops.read_error
        if error and (self.step == first_step or isinstance(error, InputError)):
            if self.step:
                error.args = (f"{error}. The run is saved after step {self.step}",)
            raise error

        # Hand the last results to the monitor and the callbacks.
        if not stopped:
            self.scorer.note_failures(self.plan.world)
        if not stopped and not self.monitor.early_stop:
            self._update_monitor()
        if not self.stops.is_ended:
            self._call_back_evaluation()
        if stopped:
            return "preempted"
        for callback in self.callbacks:
            callback.on_end(self.run, self.engine.module)
        return "completed"

    # Steps

    def _compose_step(self) -> None:
        """Choose the parts that have work in each step. Call it again when the plan has changed."""
        run, plan = self.run, self.plan
        self._job_step = JobStep(self.engine, self.synchronizer, self.timer, partial(getattr, run, "wants_end"))
        self._together, self._last_step = plan.execution_mode.together, self.total_steps
        # All stages of a pipeline compute the same samples, and so do ranks that divide layers or images.
        self._counts_samples = not any(plan.axes[axis].rank for axis in ("pipeline", "tensor", "domain"))

        self._before_passes: list[Callable[[Batch], None]] = []
        if self.canary and unless_idle(self.canary.probe.on_batch):
            self._before_passes.append(self.canary.probe.on_batch)
        if self.engine.class_weights and not run.privacy:
            self._before_passes.append(self._weigh_classes)
        if self._modes.optimizers:
            self._before_passes.append(self._use_weights_to_train)

    def _run_epoch(self) -> bool:
        """Run the rest of the epoch, or until batches are divided again; returns whether ranks agreed to stop."""
        run, timer, per_epoch, total_steps = self.run, self.timer, self.train_loader.batches_per_epoch, self.total_steps
        every_steps = self.training.evaluate_every_steps
        stop = total_steps - self.epoch * per_epoch  # the job must not wait for a batch that it will not use
        if every_steps and self.train_loader.has_thread:  # nor read batches that an evaluation would discard
            stop = min(stop, self.step % per_epoch + every_steps - self.step % every_steps)
        with ExitStack() as stack:
            batches = stack.enter_context(closing(self.train_loader.epoch(self.epoch, self.step % per_epoch, stop)))
            stack.callback(self._update_final)
            while run.num_steps < total_steps:
                timer.switch("data")
                batch = next(batches, None)
                timer.switch("other")
                if batch is None:
                    break
                if self.retries and self.stops.before_step(batch):
                    return True
                if run.num_steps % per_epoch == 0:
                    self._step_end.epoch_sums = {}
                # A rank that does not step together with the others goes on without samples until they meet.
                if self._run_step(batch.placeholder(0) if isinstance(batch, UnreadBatch) else batch):
                    return True
                if self.balance and self.balance.is_due:
                    break
                if every_steps and run.num_steps % every_steps == 0 and run.num_steps % per_epoch:
                    if self.train_loader.has_thread:
                        break  # its thread may read the same files as the evaluation
                    self._update_final()
                    if self._evaluate_on_the_way():
                        return True
        return False

    def _run_step(self, batch: Batch) -> bool:
        """Returns whether ranks agreed to stop after it."""
        run, step_end, number = self.run, self._step_end, self.run.num_steps + 1
        rate = self.learning_rate(number - 1, self._last_step) * self.monitor.plateaus.factor
        is_last = number == self._last_step
        is_logged = self.synchronizer.norm.is_wanted = number % run.settings.run.log_every == 0 or is_last

        # Compute the batch and update the weights. The votes travel with the loss.
        for on_batch in run.services.on_batch:
            on_batch((batch.ids, batch.inputs, batch.targets), len(batch.ids))
        for prepare in self._before_passes:
            prepare(batch)
        checks = self._checks if number >= self._next_checked else None
        if checks:
            checks.begin_step()
            checks.on_batch((batch.inputs, batch.targets))
        agreed = self._job_step.run(batch, rate, self.stops.votes())
        if run.privacy:  # its epoch was a secret key
            batch = replace(batch, epoch=self.epoch)
        if agreed.is_finite:
            self._num_skipped = 0
            step_end.add_to_epoch(agreed.sums)
            if self.average:
                self.timer.switch("optimizer")
                self.average.update()
        else:
            self._handle_non_finite(batch, agreed)
        run.num_steps = number
        seconds = self.timer.end_step()

        # Ranks that do not step together meet now and then, and exchange the sums of their steps since.
        needs_all = is_last or (self._all_evaluate and self._evaluation_is_due())
        has_met, sums = self.stops.meet(agreed.votes, is_needed=needs_all), agreed.sums
        if has_met:
            late = late_sums(self.plan.execution_mode, self.engine.metrics)
            step_end.add_to_epoch(late)
            sums += late

        # Record the step.
        if checks:
            self._check_step(checks)
        norm = {"gradient_norm": self.synchronizer.gradient_norm} if is_logged and agreed.is_finite else {}
        ended = self._record(batch, sums, seconds, {**norm, "learning_rate": rate})
        if self.callbacks:
            self._update_final()  # they may read `run.final`
        for callback in self.callbacks:
            callback.on_step(run, self.engine.module, ended.metrics)
        if self.unfreezing:
            self._train_unfrozen()

        # Save what is due, or stop.
        stops = (has_met or self._observes_steps) and self.stops.after_step(has_met, is_observed=self._observes_steps)
        is_preempted = stops and not self.stops.is_ended
        must_save = is_preempted and run.num_steps > 0  # after a failed read, the run may have gone back
        step_end.finish_step(ended, must_save=must_save, may_save=has_met and not stops, is_last=is_last)
        if is_preempted:
            self.stops.note_stop()
        if not self._keeps_samples and not stops and (self._together or has_met):
            self._after_first_step()
        return stops

    def _weigh_classes(self, batch: Batch) -> None:
        with self.timer.section("compute"):
            self.engine.class_weights.begin_step(batch.targets, self.plan.world if self._together else None)

    def _use_weights_to_train(self, batch: Batch) -> None:
        self._modes.switch(trains=True)

    def _after_first_step(self) -> None:
        self._keeps_samples = True
        note_unused_blocks(self.training, self.engine.module, self.plan, self.run.note)
        self.keep_samples((self.total_steps - self.step) / self.train_loader.batches_per_epoch)
        self.timer.restart()

    def _check_step(self, checks: StepChecks) -> None:
        if checks.is_due:
            plan, per_epoch = self.plan, self.train_loader.batches_per_epoch
            last_batch = min(len(self.data.train) - (per_epoch - 1) * self.batch_size, self.batch_size)
            num_passes = plan.num_replicas * plan.accumulation.num_micro_batches
            if self.engine.batch_norm.is_shared:
                num_passes = 1
            has_single = 0 < last_batch < 2 * num_passes and per_epoch <= self.total_steps
            checks.check_models(1, has_single_sample=has_single)  # the header says what BatchNorm does on replicas
            if plan.execution_mode.together:
                checks.compare_replicas(plan.num_replicas)
        checks.end_step()
        self._next_checked = self.step + 1 + checks.skip_steps()

    def _train_unfrozen(self) -> None:
        """After callbacks. The moving average of a weight that was frozen so far is the weight itself."""
        if not (self.unfreezing and (names := self.unfreezing.newly_trained())):
            return
        averages = WholeState(self.plan.world, self.average.segments() if self.average else ())
        self.synchronizer = self.unfreezing.distribute_again(names)
        for service in self.run.services:
            service.on_job(self.synchronizer)
        if self.average:
            self.average, self._average_layout = MovingAverage(self.synchronizer, self.training.ema, EMA), SaveLayout()
            if averages.arrays:
                self.average.load(averages, names)
        self._compose_step()
        self.timer.restart()

    def _handle_non_finite(self, batch: Batch, agreed: AgreedVotes) -> None:
        self.engine.means(agreed.sums)  # raises if the weights of a task are the cause
        if agreed.has_finite_loss:
            error = non_finite_gradient(self.plan, batch, self.step + 1)
        else:
            error = name_non_finite(self.engine, self.plan, self.data, batch, self.step + 1)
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
        note = warning("loss-not-finite", f"step {self.step + 1} skipped: {error}")
        self.run.note(note)
        if not self.run.reporters:  # if ranks do not step together, no other rank knows it
            log.warning("%s", note)

    def _record(
        self, batch: Batch, sums: MetricSums, seconds: dict[str, float], more: Mapping[str, float]
    ) -> EndedStep:
        if self.balance:
            self.balance.add(seconds, len(batch))
        if self.data_waits:
            self.data_waits.add(seconds)
        means: Mapping[str, float] | Callable[[], Mapping[str, float]]
        if privacy := self.run.privacy:  # the metrics and the real size of a batch are secret
            means, samples = more, privacy.batch_size
            local_samples = 0 if self.plan.world.rank else samples
        else:
            means, samples = partial(_step_means, self.scorer, sums, more), sums.samples
            local_samples = len(batch.ids) if self._counts_samples else 0
            self._has_new_sums = True
            if self._has_task:  # its methods must run now, and on all ranks, because they may raise an error
                means = means()
                self.scorer.note_failures()
        return self._step_end.record_step(
            means, epoch=batch.epoch, samples=samples, local_samples=local_samples, tokens=sums.tokens, seconds=seconds
        )

    def _update_final(self) -> None:
        """Give the run the means of the epoch so far."""
        if self._has_new_sums:
            self._has_new_sums = False
            self.final.update(_named("train", self.scorer.means(self._epoch_sums)))

    @property
    def _epoch_sums(self) -> MetricSums:
        sums = self._step_end.epoch_sums
        if not sums:
            return MetricSums.zero(self.engine.metrics)
        return MetricSums({name: total for name, (total, _) in sums.items()}, samples=int(sums["loss"][1]))

    # Evaluations

    def _evaluation_is_due(self) -> bool:
        if steps := self.training.evaluate_every_steps:
            return self.step % steps == 0
        every = self.training.evaluate_every
        ended = self.step % self.train_loader.batches_per_epoch == 0
        return bool(every) and ended and self.epoch % every == 0

    def _evaluate_initial_weights(self) -> None:
        """Only report them: callbacks and patience would change the training. After a stop request one step follows."""
        with CountedSamples(count=False):  # for metrics that a task updates itself, and a callback resets
            self._evaluate(self.plan.axes["data"])
        self._evaluation = {}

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
            self.stops.save_and_stop()
        else:
            self._update_monitor()
            self._call_back_evaluation()
            stops = self.stops.agree_on_end() or bool(self.monitor.early_stop)
        self.timer.restart()  # time of the evaluation does not belong to the next step
        return stops

    def _evaluate_and_hash(self, stopped: bool) -> bool:
        """Returns whether the run has stopped, before the evaluation or in it."""
        with self._evaluated_weights():
            if not stopped and not self._evaluate(self.plan.axes["data"]):
                stopped = True
                self.stops.note_stop()
            if not self.average and not self.run.quick_stop:
                self.weights_sha256 = self.synchronizer.state.weights_sha256()
        if self.average and not self.run.quick_stop:
            with self.synchronizer.state.consensus(whole_layers=False):
                self.weights_sha256 = self.synchronizer.state.weights_sha256()
        return stopped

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
            self.stops.remember_failed_read(loader.error)
        if everybody.size == self.plan.world.size:
            is_unread = self.stops.agree_on_read_error()
        else:
            is_unread = loader.error is not None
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

    def _use_weights_to_evaluate(self) -> None:
        """A schedule-free optimizer has other weights for that, which the best and the last checkpoint need too."""
        if self._modes.switch(trains=False):
            self._step_end.mark_changed()

    def _evaluated_weights(self) -> AbstractContextManager[None]:
        return self.average.in_model() if self.average else self.synchronizer.state.consensus(whole_layers=False)

    def _update_monitor(self) -> None:
        """After an evaluation. All ranks.

        Its checkpoint is written before callbacks get the result, because a continued run repeats the evaluation.
        They come first only if they may log a watched figure.
        """
        if not self.monitor.is_watching:
            return
        if self.monitor.logged.names and not self.stops.is_ended:
            self._call_back_evaluation()
            self.monitor.logged.note_missing()
            self.stops.agree_on_end()
        self.monitor.after_evaluation(is_regular=self._evaluation_is_due(), is_last=self.step >= self.total_steps)

    def _call_back_evaluation(self) -> None:
        metrics, self._evaluation = self._evaluation, {}
        if not metrics or self.monitor.logged.called_step == self.step:
            return
        self.monitor.logged.called_step = self.step
        for callback in self.callbacks:
            callback.on_evaluate(self.run, self.engine.module, metrics)
        self._train_unfrozen()

    # Checkpoints

    def checkpoint_state(self, *, is_snapshot: bool = False) -> CheckpointState:
        """See `SavedLoop`."""
        sums = {name: total if isfinite(total) else f"{total}" for name, total in self._epoch_sums.metrics.items()}
        epoch = {**sums, "samples": self._epoch_sums.samples}  # JSON has no NaN, which a metric may be
        state: CheckpointState = {"epoch": epoch, **cast(CheckpointState, self.state), **self.monitor.state()}
        if self.unfreezing:
            state |= self.unfreezing.state()
        if self.canary and not is_snapshot:
            state[ENTRY] = self._record_canary(self.canary)
        return {**state, "is_ended": True} if self.stops.is_ended else state

    def snapshots(self) -> Snapshots:
        """The model, unless the run tracks it, and its moving average."""
        if self.model_state:
            yield from self.model_state.snapshots()
        if self.average:
            yield self._average_layout.snapshot(self.plan.world.comm, self.average.segments())

    def _record_canary(self, canary: Canary) -> dict[str, Any]:
        num_passes = max(self.plan.accumulation.num_micro_batches, 1)  # an idle rank has none
        micro_batch = self.batch_size // (self.plan.num_replicas * num_passes)
        with self._evaluated_weights():
            return canary.record(max(micro_batch, 1), self._note_once, has_ema=bool(self.average))

    def _check_canary(self) -> None:
        """A difference is only reported, because people edit their code between starts on purpose."""
        checkpoint = self.run.checkpoint
        if self.canary is None or checkpoint is None or self.run.saver.is_from_snapshot:
            return
        with self._evaluated_weights():
            finding = self.canary.check(checkpoint.state, has_ema=bool(self.average and checkpoint.names(EMA)))
        if finding:
            self.run.note(warning("resume-other-model", finding.text) if finding.remedy else finding.text)


def _has_own_step(callback: Callback) -> bool:
    return not str(getattr(callback.on_step, "__module__", "")).startswith("hpctrain.")


def _step_means(scorer: Scorer, sums: MetricSums, more: Mapping[str, float]) -> dict[str, float]:
    return {**scorer.means(sums), **more}


def _named(part: str, means: Mapping[str, float]) -> dict[str, float]:
    """E.g. "test_loss"."""
    return {f"{part}_{name}": mean for name, mean in means.items()}
