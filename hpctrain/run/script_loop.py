"""`ScriptLoop`: follows the loop of a script through its epochs, batches and steps, to its end."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from math import ceil, isfinite
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

from hpctrain.base.notes import warning
from hpctrain.checkpoint.state import CheckpointState
from hpctrain.errors import Preempted, SettingsError
from hpctrain.parallel.metric_sums import MetricSums
from hpctrain.run.arrival import LOOP_OVER_ALL, LoopArrival
from hpctrain.run.draws.recurrent_dropout import UNSAVED_DROPOUT, has_cudnn_dropout
from hpctrain.run.draws.script_draws import ScriptDraws
from hpctrain.run.following.loader_passes import LoaderPasses
from hpctrain.run.following.passes import Feed, LoaderPass, UsedBatches
from hpctrain.run.following.save_places import SavePlaces
from hpctrain.run.following.script_stack import ScriptCall, ScriptStack
from hpctrain.run.following.served_batches import ServedBatches
from hpctrain.run.gpu import CupyGpu
from hpctrain.run.loading.batch_source import BatchSource, LoadedBatch, of_all_replicas
from hpctrain.run.position import LoopPosition
from hpctrain.run.reporters.reporter import RunInfo, is_training_loss
from hpctrain.run.reports import RunReports
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.saving.tracked_format import LOOP
from hpctrain.run.script_models import ScriptModels
from hpctrain.run.script_saves import ScriptSaves
from hpctrain.run.service import LoopService
from hpctrain.run.start.decision import StartKind
from hpctrain.run.step_end import StepEnd
from hpctrain.run.summary import facts_of_world, summary_of_model
from hpctrain.run.tf32 import leaves_tensor_cores_idle
from hpctrain.run.votes import agree_on_step
from hpctrain.torch_support import kernels

if TYPE_CHECKING:
    import torch


_MOST_SAMPLERS = 64  # that are saved; each keeps its data set in memory
_WITHOUT_TF32 = (
    "outside of torch.autocast, float32 matrix products do not use this GPU's tensor cores: they are faster after "
    'torch.set_float32_matmul_precision("high"), which allows TF32'
)
_TRAINS_ON = "the same command trains the completed run further: to end it for good, use run.stop() instead of `break`"


class LoopPrivacy(Protocol):
    """What DP-SGD changes in a loop; `PrivateLoop` describes the methods."""

    def source(self, plain: BatchSource, dataset: Any) -> BatchSource: ...

    def mean(self, mean: torch.Tensor, values: torch.Tensor, *, has_weights: bool) -> torch.Tensor: ...

    def step(self, values: Mapping[str, float]) -> tuple[dict[str, float], int]: ...

    def restore_generators(self) -> None: ...


class _Loader(Protocol):
    feed: Feed | None


class ScriptLoop:
    """Implements `SavedLoop`. All ranks call each method, except `info` and `end_pass`.

    Attributes:
        is_over: whether the run has made its last step, because of its step limit or `run.stop()`.
    """

    draws: ScriptDraws  # the run sets it, once it has chosen the device
    saves_generators = True
    may_be_infinite = True  # the sums of its losses
    advice = "Try a smaller learning rate, or clip the gradients"

    def __init__(self, run: RunState, reports: RunReports, step_end: StepEnd) -> None:
        """Raises SettingsError if the checkpoint is not that of a script, or cannot be continued."""
        self.run = run
        self._reports = reports
        self._step_end = step_end
        self._notes: set[str] = set()

        # Where the script is.
        self.models = ScriptModels(run)
        self.position = LoopPosition()
        self.stack = ScriptStack(run)
        self.passes = LoaderPasses(self.position, self.stack)
        self.served = ServedBatches(self.passes, self.models.synchronizers, run.warn)
        self.arrival = LoopArrival(run, self.position, self.passes, self.note_once, self._load_sources)
        self.is_over = self._is_at_limit = self._has_stepped = False
        self._whole_steps = 0  # the number of the last loop over `run.steps` that this start has trained to its end

        # What it reports.
        self.checks = LoopService()  # it does nothing, unless the run replaces it
        self.sources: list[tuple[BatchSource, Any, int]] = []  # of the first loader: with its data set and batch size
        self.private: LoopPrivacy | None = None
        self._num_epochs = self._total_steps = self._steps_per_epoch = self._num_weights = 0
        self._num_updates = 0  # at the end of the last step
        self._summed_epoch: tuple[int, int] = (0, 0)

        # What it saves, and where.
        self._places = SavePlaces(run, self.position, self.passes, self.stack, self.note_once)
        self.saves = ScriptSaves(run, step_end, self.models, self.position, self.passes, self._places)
        self._has_ended = False
        self._has_all_models = True
        self._streams: list[Any] = []  # the sources with a state, whose loaders a resumed script makes again
        self._stream_ends: list[Any] = []  # their states between passes in the checkpoint
        step_end.follow(self)
        step_end.mark_loaded()
        self._resume()

    # Checkpoints

    def _resume(self) -> None:
        run = self.run
        if run.checkpoint and LOOP not in run.checkpoint.state.get("tracked", {}).get("objects", {}):
            raise SettingsError(
                f"{run.checkpoint.path} is the checkpoint of a job, which a script cannot continue: use another "
                "directory, and hpctrain.load_model() to start from its weights"
            )
        run.tracked.add({LOOP: self})  # calls `load_state_dict`
        if not self._has_all_models:
            raise SettingsError(
                f"the run in {run.dir} cannot be continued, because its checkpoints lack a model that it has trained: "
                "add run.track(model=model, optimizer=optimizer), and start again in another directory"
            )
        self._is_at_limit = 0 < run.settings.max_steps <= run.num_steps
        self.is_over = self.is_over or self._is_at_limit

    def state_dict(self) -> dict[str, Any]:
        """Its part of a checkpoint."""
        world = self.run.world
        position = self.position.target or {**self.position.state_dict(), **self.passes.state_dict()}
        passes = [{**one, "state": of_all_replicas(world, one["state"])} for one in position["passes"]]
        arrival, final = world.rank_group.once(lambda: (self.arrival.state_dict(), self.run.final))
        return {
            "position": {**position, "passes": passes},
            "arrival": arrival,
            "streams": [of_all_replicas(world, source.ended) for source in self._streams],
            "sums": (self._summed_epoch, self._step_end.epoch_sums),
            "final": final,
            "is_stopped": self.is_over and not self._is_at_limit,
            "flaw": self._places.flaw,
            "has_all_models": self._has_all_models,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """At the start of the script."""
        self.position.load_state_dict(state["position"])
        self.passes.load_state_dict(state["position"])
        if flaw := state.get("flaw"):
            self.note_once(warning("resume-not-exact", f"the run may not go on exactly where it was, because {flaw}"))
        self.arrival.load_state_dict(state.get("arrival"))
        self._summed_epoch, self._step_end.epoch_sums = state["sums"]
        self._stream_ends = state.get("streams", [])
        self.run.final.update(state["final"])
        self.is_over, self._has_all_models = state["is_stopped"], state["has_all_models"]

    def snapshots(self) -> Snapshots:
        """A script tracks all its arrays."""
        yield from ()

    def checkpoint_state(self, *, is_snapshot: bool = False) -> CheckpointState:
        """See `SavedLoop`."""
        if self.private:
            self.private.restore_generators()
        self.checks.on_meeting()
        if not self._has_ended:
            loops, is_between_rounds = self._places.last_place()
            self.checks.on_save_place(loops, is_between_rounds=is_between_rounds)
        strategy = next((one.strategy for one in self.models.synchronizers()), "")
        return {"seed": self.run.seed, "world_size": self.run.world.size, "strategy": strategy}

    def note_results(self, values: Mapping[str, float]) -> None:
        """They were logged. Any rank."""
        self.saves.note_results(values, has_stepped=self._has_stepped)

    def after_track(self) -> None:
        """The header describes the models that are tracked before the first step."""
        if not self._has_stepped:
            synchronizers = self.models.synchronizers()
            self._num_weights = sum(model.state.num_weights() for model in synchronizers)
            if synchronizers:
                self._reports.find_device_path(synchronizers[0])
        if not self.arrival.is_pending:
            self.checks.on_loop(is_baseline=not self.position.is_inside)
        self.run.timer.restart()

    # Loops over epochs and steps

    def epochs(self, number: int) -> Iterator[int]:
        """See `Run.epochs`."""
        position = self.position
        if position.is_inside:
            raise SettingsError("run.epochs() is used inside a loop over run.epochs(): use range() for the inner one")
        self._num_epochs, is_left = number, False
        call = self.stack.call()
        is_skipped = not position.enter_epochs(call.headers, self.stack.rounds())
        self.passes.begin_section()
        try:
            self.arrival.enter_epochs(is_fold=bool(call.around))
            if not is_skipped:
                self.checks.on_loop(has_rounds=position.epoch < number)
                while position.epoch < number and not self.is_over:
                    self._begin_work()
                    self.arrival.begin_set_up()
                    yield position.epoch
                    self._end_epoch(is_last=position.epoch + 1 == number)
            self._before_results()
            is_left = True
        finally:
            if not (is_left or self._is_at_limit):
                self._step_end.mark_changed()
            position.leave_epochs()
            self.passes.begin_section()
            self.arrival.leave_epochs(is_skipped=is_skipped, is_complete=is_left)

    def _end_epoch(self, *, is_last: bool) -> None:
        if self._is_at_limit and self._step_end.is_saved:
            self.saves.keep_best("epoch")
            return  # the checkpoint is that of the last step, so that a higher limit goes on from there
        self._check_restored()
        self.position.next_epoch()
        self.passes.end_epoch()
        self.arrival.begin_section()
        self._step_end.mark_changed()
        self._vote({}, 0)
        if self.saves.after_epoch(is_last=is_last or self.is_over):
            self._exit_preempted()

    def steps(self, number: int) -> Iterator[int]:
        """See `Run.steps`."""
        if 0 < number <= self._whole_steps:  # as for a phase of length 0, so it cannot be refused
            text = (
                f"run.steps({number}) makes no step, because it counts all steps of the run, and an earlier loop has "
                f"made {self._whole_steps}. For further steps give the total, as in run.steps((fold + 1) * {number})"
            )
            self.note_once(warning("loop-without-steps", text))
        self._total_steps, first = number, self.run.num_steps
        call = self.stack.call()
        in_steps = self.arrival.in_steps(self.run.num_steps, number, is_fold=bool(call.around))
        with in_steps, self.position.in_steps(call.headers):
            self.checks.on_loop(has_rounds=first < number)
            self._begin_work()
            for step in range(self.run.num_steps, number):
                if self.is_over:
                    break
                self.position.step = step
                num_steps = self.run.num_steps
                yield step
                if self.run.num_steps == num_steps:
                    self.saves.keep_best("batch")
                elif self.saves.is_busy:
                    self.end_batch()
            if not self._step_end.is_saved:  # for the last checkpoint, which follows the end of the script
                self.checks.on_save_place(self.position.step_loops, is_between_rounds=True)
            self._before_results()
        if first < number <= self.run.num_steps:
            self._whole_steps = number

    def _before_results(self) -> None:
        """A loop has run to its end. If it was finished already, the script is about to score the loaded weights."""
        if not self._has_stepped:
            self.run.confirm_resume()

    def _begin_work(self) -> None:
        self.run.timer.restart()
        if not self._has_stepped:
            self.run.startup.end("model")

    # Loaders

    def add_source(self, source: BatchSource) -> None:
        """A stream or a sampler begins each pass in the state that the last has left, so checkpoints hold that too."""
        if not hasattr(source, "ended") or self.position.is_inside:
            return
        is_between_loops = not (self.position.steps_loop or self.passes.is_in_pass() or self.stack.rounds())
        if hasattr(source, "sampler"):
            is_made_again = is_between_loops and len(self._streams) < _MOST_SAMPLERS
        else:
            is_made_again = not self._has_stepped
        if is_made_again:
            source.ended = next(iter(self._stream_ends[len(self._streams) :]), None)
            self._streams.append(source)

    def _load_sources(self) -> None:
        """On its way to the checkpoint the script may have drawn from them, such as a first batch to look at."""
        # A resumed iterator may already be in its next pass, which has no steps yet.
        in_use = {one.source for one in self.passes.active if one.batch and (one.has_steps or one.feed.is_shared)}
        for source, state in zip(self._streams, self._stream_ends, strict=False):
            if source.description not in in_use:
                source.ended = state

    def note_once(self, message: str) -> None:
        """Of a loader, which may be made in every epoch."""
        if message not in self._notes:
            self._notes.add(message)
            self.run.note(message)

    def begin_pass(self, source: BatchSource, name: str, call: ScriptCall) -> LoaderPass:
        """The loader with this name is asked for the first batch after a `call` of `iter()`."""
        current, saved = self.passes.begin(source.description, name, source.length, call)
        if not self.stack.is_in_thread:
            self.arrival.begin_pass(saved)
            if not (self.arrival.is_pending or self.position.steps_loop):
                self.checks.on_pass(saved)
        is_skipped_or_set_up = not saved.is_open if saved else bool(self.run.checkpoint)
        if not (self._has_stepped or self.passes.open_passes or is_skipped_or_set_up):
            self._begin_work()
        return current

    def end_pass(self, current: LoaderPass, *, is_exhausted: bool) -> None:
        """Any rank."""
        was_open = current.is_open
        if was_open:
            self.passes.end(current, is_exhausted=is_exhausted)
            self.served.tell_models()
        if current.feed.drives:
            self.draws.end_loop_over_pass(
                f"pass {current.last_step}", is_skipped=not was_open and self.arrival.is_pending
            )
            self.arrival.begin_set_up()

    def end_batch(self) -> None:
        """The script asks for the next one, and has made a step since it got the last."""
        if self.saves.after_batch(is_over=self.is_over):
            self._exit_preempted()

    def batch_of(self, values: Any, loader: _Loader | None) -> LoadedBatch | None:
        """See `ServedBatches.batch_of`. Any rank."""
        return self.served.batch_of(values, None if loader is None else loader.feed)

    # Steps

    def step(self, values: Mapping[str, float]) -> None:
        """See `Run.step`."""
        run = self.run
        if self.is_over:  # a loop that does not end with its loader
            run.note(f"the loop goes on after the last step, {run.num_steps}, so run.step() ends the script here")
            self.finish()
            raise SystemExit(0)
        seconds = run.timer.end_step()
        seconds["compute"] += seconds["other"]
        seconds["other"] = 0.0
        read = self.passes.read_since_step()
        for before_vote in run.services.before_vote:
            before_vote(read)
        is_first = not self._has_stepped
        if is_first:
            self._check_restored()
        if self.arrival.has_set_up:
            self.arrival.end_step()

        # Find the batches that the step has used.
        is_first_of_section = not self.passes.has_stepped
        used = self.passes.end_step(run.num_steps + 1)
        self._places.after_step(sum(seconds.values()), used, is_first_of_section=is_first_of_section)
        samples = sum([batches.num_samples for batches in used.values()])
        weight = sum([batches.num_local_samples for batches in used.values()]) if samples else 1
        if self.private:
            values, samples = self.private.step(values)
            weight = 1

        # Ranks exchange their values and votes.
        if is_first:
            self._first_step(used)
        means = self._vote(values, weight, read)
        is_finite = all(map(isfinite, means.values()))
        if not is_finite:
            self._step_end.warn_of_losses(means)
        for after_vote in run.services.after_vote:
            after_vote(used)
        if is_first:
            run.timer.restart()  # rank 0 has started the reporters, and the others have waited for that

        # Count and record the step.
        run.num_steps += 1
        self._add_to_epoch(means, samples or 1, is_finite=is_finite)
        record = self._step_end.record_step(
            {"learning_rate": run.learning_rate, **means},
            epoch=self.position.epoch,
            samples=samples,
            local_samples=0 if run.world.rank else samples,
            seconds=seconds,
        )

        # Save, and perhaps stop.
        self._is_at_limit = run.num_steps == run.settings.max_steps
        self.is_over = self.is_over or self._is_at_limit
        if self.saves.after_step(
            record,
            is_at_limit=self._is_at_limit,
            is_over=self.is_over,
            is_last_of_loop=run.num_steps == self._total_steps,
        ):
            self._exit_preempted()

    def _check_restored(self) -> None:
        """Raise SettingsError if training goes on, although the script has not come to the place of the checkpoint."""
        if self._has_stepped:
            return
        advice = "Restore the script and its data, or start again in another directory"
        if target := self.position.target:
            place = "inside" if target["is_inside"] else "after"
            raise SettingsError(
                f"the checkpoint was written {place} a loop over run.epochs(), but the script makes a step before it, "
                f"which the earlier run has made already: make all steps in such loops. {advice}"
            )
        if missing := self.passes.missing():
            raise SettingsError(
                f"the run cannot be continued with other data or batches: it was trained on {missing[0]}, and now on "
                f"{missing[1]}. {advice}. If the script changes their length, make the loader before run.track()"
            )
        self.run.confirm_resume()
        self.passes.pending.end_resuming()
        self.run.tracked.end_restoring()
        if self.run.checkpoint:
            self.run.checkpoint.release()
        self.arrival.end()

    def _first_step(self, used: Mapping[LoaderPass, UsedBatches]) -> None:
        self._has_stepped = True
        start = self.run.loaded.start
        had_limit = start.run and start.run.recorded("training", "max_steps")
        if start.kind == StartKind.FINISHED and self.arrival.is_same_program and not (had_limit or self.position.phase):
            self.run.note(_TRAINS_ON)
        passes = self.passes.open_passes
        if passes:
            self.models.check_replica()
        self._has_all_models = {*self.models.trained()} <= {*self.models.tracked()}
        if not self._has_all_models:
            self.run.note(
                warning(
                    "model-not-tracked", "the run cannot be continued, because its model is not passed to run.track()"
                )
            )
            self.run.saver.only_as_told()
        if passes and passes[0].length:
            self._steps_per_epoch = ceil(passes[0].length / max(used[passes[0]].num_batches, 1))
        if not self.position.is_inside:
            self.run.statistics.epoch_ends.fixed_steps = self._steps_per_epoch
        self._reports.begin(self.info())

    def _vote(self, values: Mapping[str, float], weight: int, read: Sequence[LoaderPass] = ()) -> dict[str, float]:
        checksums = [loader_pass.batch.checksum if loader_pass.batch else 0 for loader_pass in read]
        agreed = agree_on_step(self.run.world, values, weight, self._step_end.votes(), checksums)
        if agreed.has_read_together:
            for loader_pass in read:
                loader_pass.feed.is_shared = True
        self._step_end.accept(agreed.votes)
        self.is_over |= agreed.votes.end
        return agreed.means

    def _add_to_epoch(self, means: Mapping[str, float], weight: int, *, is_finite: bool) -> None:
        epoch = self.position.phase, self.position.epoch
        if self._summed_epoch != epoch:
            self._summed_epoch = epoch
            self._step_end.epoch_sums = {}
        before, self._num_updates = self._num_updates, self.models.num_updates + self.run.timer.num_updates
        if not is_finite:
            # A loss of NaN shows in the mean, unless the script has skipped its update.
            is_skipped = before == self._num_updates and bool(self.run.timer.optimizers or self.models.synchronizers())
            means = {
                name: mean
                for name, mean in means.items()
                if isfinite(mean) or (is_training_loss(name) and not is_skipped)
            }
        totals = {name: mean * weight for name, mean in means.items()}
        self._step_end.add_to_epoch(MetricSums(totals, weight))
        for name in totals:
            total, samples = self._step_end.epoch_sums[name]
            self.run.final[f"train_{name}"] = total / samples

    # The end

    def _exit_preempted(self) -> NoReturn:
        self._step_end.note_stop()
        self._end("preempted")
        sys.exit(Preempted.exit_code)

    def finish(self) -> None:
        """The script has come to its end."""
        self.run.tracked.check_loaded()
        if not self._has_stepped:
            self.run.confirm_resume()
            has_no_epochs = bool(self.position.phase) and not (self._num_epochs or self._total_steps)
            self.arrival.end_without_step(only_loads=has_no_epochs)
        self._places.flaw, self._has_ended = "", True
        self.passes.has_stepped = False  # so no pass leads to this place
        if self._has_stepped or self.run.saver.is_from_snapshot:
            self._step_end.save()
        self.saves.keep_best("epoch")
        if self.run.checkpoint and not self._has_stepped:
            self._explain_no_steps()
        self._end("completed")

    def _explain_no_steps(self) -> None:
        """A loop is not entered again after a `break`: that may be early stopping, or cut an epoch short."""
        position = self.position
        if position.target:
            if position.phase and self.run.loaded.start.kind != StartKind.FINISHED:
                text = f"the script has ended before the loop over run.epochs() that was interrupted. {LOOP_OVER_ALL}"
                self.run.note(warning("resume-other-fold", text))
        elif (position.epoch < self._num_epochs or self.run.num_steps < self._total_steps) and not self._is_at_limit:
            cause = "run.stop()" if self.is_over else "`break` or `return`"
            self.run.note(
                f"no step is made, because {cause} has ended the loop early, which is final. Only a loop that has "
                "run to its end can be extended: start a new run from the weights of `hpctrain checkpoint export`"
            )

    def _end(self, status: str) -> None:
        run = self.run
        self._reports.begin(self.info())
        synchronizer = next(iter(self.models.synchronizers()), None)
        per_epoch = self._steps_per_epoch
        epochs = run.num_steps / per_epoch if per_epoch else self.position.epoch
        of_model = summary_of_model(synchronizer) if synchronizer else {"strategy": ""}
        self._reports.end(status, {"epochs": epochs, **of_model})

    def info(self) -> RunInfo:
        """What is known so far; totals that are not known are 0."""
        run, synchronizer = self.run, next(iter(self.models.synchronizers()), None)

        # The data: those of the loader that drives the loop, or else of the first.
        driving = {first.source for first in self.passes.open_passes[:1]}
        sources = [entry for entry in self.sources if entry[0].description in driving] or self.sources
        source, dataset, batch_size = sources[0] if sources else (None, None, 0)
        total = self._total_steps
        if not total and source and source.length:  # a script's own batches cannot be counted
            total = self._num_epochs * (self._steps_per_epoch or source.length)

        # The models.
        modules = self.models.modules()
        kinds = " and ".join(type(module).__name__ for module in dict.fromkeys(modules))
        if kinds and self._num_weights:
            kinds += f", {self._num_weights:,} weights"
        notes = []
        if leaves_tensor_cores_idle(modules):
            notes.append(_WITHOUT_TF32)
        notes += kernels.take_advice(weight for module in modules for _, weight in module.named_parameters())
        if has_cudnn_dropout(modules):
            notes.append(UNSAVED_DROPOUT)
        gpu = self._reports.gpu
        return RunInfo(
            name=run.name,
            run_dir=run.dir,
            device=f"cuda:{gpu.number}" if isinstance(gpu, CupyGpu) else run.device_name,
            model=kinds,
            num_weights=self._num_weights,
            data=f"{type(dataset).__name__}: {source.description}" if source else "",
            batch_size=batch_size,
            epochs=self._num_epochs,
            total_steps=min(filter(None, (total, run.settings.max_steps)), default=0),
            first_step=run.num_steps,
            notes=tuple(notes),
            **facts_of_world(run.session.world, synchronizer),
        )
