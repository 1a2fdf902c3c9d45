"""`ScriptLoop`: follows the loop of a script through its epochs, batches and steps, and decides when it saves and ends.

A checkpoint is written only where a run can go on: after a step, if a loader knows the place in the epoch, or between
two epochs. One that is due after the last batch waits for the end of the epoch, so that a continued run does not begin
with an empty pass.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import ceil, isfinite, nan
from typing import TYPE_CHECKING, Any, NoReturn, Protocol
from weakref import WeakKeyDictionary
from zlib import crc32

import numpy as np

from hpctrain.errors import ModelError, Preempted, SettingsError
from hpctrain.parallel.data.execution_mode import Synchronous
from hpctrain.parallel.registry import distributed_models
from hpctrain.parallel.step import MetricSums
from hpctrain.parallel.synchronizer import Synchronizer
from hpctrain.run.arrival import LoopArrival
from hpctrain.run.loading.batch_source import BatchSource, Replica, of_all_replicas
from hpctrain.run.position import LoaderPass, LoopPosition
from hpctrain.run.reporters.reporter import RunInfo
from hpctrain.run.reports import RunReports
from hpctrain.run.run_state import RunState
from hpctrain.run.saving.checkpoint_saver import Snapshots
from hpctrain.run.saving.tracked import LOOP
from hpctrain.run.step_end import StepEnd
from hpctrain.run.summary import facts_of_world, summary_of_model
from hpctrain.run.votes import agree

if TYPE_CHECKING:
    import torch


MOST_VALUES = 60
"""In one call of `run.step`."""

_PLACES = [*map(str, range(MOST_VALUES))]  # a vote has the same length whatever a rank passes


class LoopPrivacy(Protocol):
    """What DP-SGD changes in a loop; `PrivateLoop` describes the methods."""

    def source(self, plain: BatchSource, dataset: Any) -> BatchSource: ...

    def mean(self, mean: torch.Tensor, values: torch.Tensor, *, has_weights: bool) -> torch.Tensor: ...

    def step(self, values: Mapping[str, float]) -> tuple[dict[str, float], int]: ...

    def restore_generators(self) -> None: ...


class ScriptLoop:
    """Implements `SavedLoop`. All ranks call each method, except `info` and `replica`.

    Attributes:
        is_over: whether the run has made its last step, because of its step limit or `run.stop()`.
        is_filler_handled: whether the script has given the current filler no weight, or has asked whether it is one.
    """

    saves_generators = True
    advice = "Try a smaller learning rate, or clip the gradients"

    def __init__(self, run: RunState, reports: RunReports, step_end: StepEnd) -> None:
        """Raises SettingsError if the checkpoint is not that of a script, or cannot be continued."""
        self.run, self.position = run, LoopPosition()
        self.arrival = LoopArrival(run.tracked, self.position, self.note_once)
        self.sources: list[tuple[BatchSource, Any, int]] = []  # of the first loader: with its data set and batch size
        self.is_over = self.is_filler_handled = False
        self._is_at_limit = self._has_stepped = self._has_warned = False
        self._reports = reports
        self._step_end = step_end
        self._step_end.follow(self)
        self._step_end.mark_loaded()
        self._all_ranks = Synchronous(run.world, run.world)
        self.private: LoopPrivacy | None = None
        self._num_epochs = self._total_steps = self._num_weights = 0
        self._steps_per_epoch = 0
        self._served: list[LoaderPass] = []  # those of the batches that the loop works on
        self._is_used = False  # whether it has computed a mean or a step of them
        self._summed_epoch: tuple[int, int] = (0, 0)
        self._has_all_models = True
        self._streams: list[Any] = []  # the sources of those whose loaders were made before the first step
        self._stream_ends: list[Any] = []  # their states between passes in the checkpoint
        self._notes: set[str] = set()
        self._logged: tuple[float, int, bool] | None = None  # see `note_results`
        self._replica: Replica | None = None
        self._steps_before = WeakKeyDictionary({one: one.num_steps for _, one in distributed_models()})
        if run.checkpoint and LOOP not in run.checkpoint.state.get("tracked", {}).get("objects", {}):
            raise SettingsError(
                f"{run.checkpoint.path} is the checkpoint of a job, which a script cannot continue: use another "
                "directory, and hpctrain.load_model() to start from its weights"
            )
        run.tracked.add({LOOP: self})
        if not self._has_all_models:
            raise SettingsError(
                f"the run in {run.dir} cannot be continued, because its checkpoints lack a model that it has trained: "
                "add run.track(model=model, optimizer=optimizer), and start again in another directory"
            )
        self._is_at_limit = 0 < run.settings.max_steps <= run.num_steps
        self.is_over = self.is_over or self._is_at_limit

    def state_dict(self) -> dict[str, Any]:
        """Its part of a checkpoint."""
        position, world = self.position.state_dict(), self.run.world
        passes = [{**one, "state": of_all_replicas(world, one["state"])} for one in position["passes"]]
        return {
            "position": {**position, "passes": passes},
            "arrival": self.run.session.world.ranks.once(self.arrival.state_dict),
            "streams": [of_all_replicas(world, source.ended) for source in self._streams],
            "sums": (self._summed_epoch, self._step_end.epoch_sums),
            "final": self.run.world.comm.gather_objects(self.run.final)[0],
            "is_stopped": self.is_over and not self._is_at_limit,
            "has_all_models": self._has_all_models,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """At the start of the script."""
        self.position.load_state_dict(state["position"])
        self.arrival.load_state_dict(state.get("arrival"))
        self._summed_epoch, self._step_end.epoch_sums = state["sums"]
        self._stream_ends = state.get("streams", [])
        self.run.final.update(state["final"])
        self.is_over, self._has_all_models = state["is_stopped"], state["has_all_models"]

    # Models

    def synchronizers(self) -> list[Synchronizer]:
        """Of the tracked models, or else of all that were distributed in the run."""
        tracked = [synchronizer for model in self.run.tracked.models for synchronizer in model.synchronizers]
        return tracked or [one for _, one in distributed_models() if one not in self._steps_before]

    def trained(self) -> list[Synchronizer]:
        """Of the models that have made a step in the run."""
        return [one for _, one in distributed_models() if one.num_steps > self._steps_before.get(one, 0)]

    def replica(self) -> Replica:
        """For the next pass of a loader. Raises ModelError if the models of the run do not divide batches alike."""
        self._replica = self._replica_of(self.synchronizers())
        return self._replica

    def _replica_of(self, synchronizers: Sequence[Synchronizer]) -> Replica:
        world, plans = self.run.world, [synchronizer.plan for synchronizer in synchronizers]
        if other := next((plan for plan in plans if plan.world.size != world.size), None):
            raise ModelError(
                f"the run has {world.size} ranks, but a model is distributed over {other.world.size}: to train with a "
                "part of the ranks, call hpctrain.init(comm=...) with it before the run"
            )
        found = {Replica(plan.part_of_batch(plan.axes["data"])[0], plan.num_replicas) for plan in plans}
        if len(found) > 1:
            raise ModelError("the models of the run have different meshes, so a rank would need other samples for each")
        return found.pop() if found else Replica(world.rank, world.size)

    @property
    def num_copies(self) -> int:
        """The number of ranks that compute the same samples."""
        axes = next((synchronizer.plan.axes for synchronizer in self.synchronizers()), None)
        return axes["pipeline"].size * axes["tensor"].size * axes["domain"].size if axes else 1

    def after_track(self) -> None:
        """The header describes the models that are tracked before the first step."""
        if not self._has_stepped:
            self._num_weights = sum(one.state.num_weights() for one in dict.fromkeys(self.synchronizers()))
            for synchronizer in self.synchronizers()[:1]:
                self._reports.find_device_path(synchronizer)
        self.run.timer.restart()

    # Epochs and batches

    def epochs(self, number: int) -> Iterator[int]:
        """See `Run.epochs`."""
        position = self.position
        if position.is_inside:
            raise SettingsError("run.epochs() is used inside a loop over run.epochs(): use range() for the inner one")
        self._num_epochs, is_left = number, False
        is_skipped = not position.enter_epochs()
        try:
            self.arrival.enter_epochs()
            if not is_skipped:
                while position.epoch < number and not self.is_over:
                    self._begin_work()
                    yield position.epoch
                    self._end_epoch(is_last=position.epoch + 1 == number)
            is_left = True
        finally:
            if not (is_left or self._is_at_limit):
                self._step_end.mark_changed()
            position.leave_epochs()
            self.arrival.leave_epochs(is_skipped=is_skipped)

    def _end_epoch(self, *, is_last: bool) -> None:
        if self._is_at_limit and self._step_end.is_saved:
            self._keep_best(can_save=True)
            return  # the checkpoint is that of the last step, so that a higher limit goes on from there
        self._check_restored()
        self.position.next_epoch()
        self.arrival.begin_section()
        self._step_end.mark_changed()
        self._vote({}, 0)
        self._keep_best(can_save=True)
        if is_last or self.is_over or self._step_end.is_stopping:
            self._step_end.save()
        else:
            self._step_end.save_what_is_due()
        if self._step_end.is_stopping and not (is_last or self.is_over):
            self._exit_preempted()

    def steps(self, number: int) -> Iterator[int]:
        """See `Run.steps`."""
        self._total_steps = number
        with self.arrival.in_steps(self.run.num_steps, number):
            self._begin_work()
            for step in range(self.run.num_steps, number):
                if self.is_over:
                    break
                yield step
                self._keep_best()

    def _begin_work(self) -> None:
        self.run.timer.restart()
        if not self._has_stepped:
            self.run.startup.end("model")

    def add_source(self, source: BatchSource) -> None:
        """A stream begins each pass in the state that the last has left, so checkpoints hold that too."""
        if hasattr(source, "ended") and not (self._has_stepped or self.position.is_inside):
            source.ended = next(iter(self._stream_ends[len(self._streams) :]), None)
            self._streams.append(source)

    def note_once(self, message: str) -> None:
        """Of a loader, which may be made in every epoch."""
        if message not in self._notes:
            self._notes.add(message)
            self.run.note(message)

    def begin_pass(self, source: BatchSource) -> LoaderPass:
        """A loader is iterated."""
        current, was_open = self.position.begin_pass(source.description)
        current.length = source.length
        if was_open:
            self.arrival.resume_pass()
        if was_open or not (self._has_stepped or self.run.checkpoint or self.position.open_passes):
            self._begin_work()
        return current

    @contextmanager
    def serving(self, current: LoaderPass) -> Iterator[None]:
        """Context in which the loop has the newest batch of a pass."""
        num_steps = self.run.num_steps
        with self._serving(current):
            yield
        if self.run.num_steps != num_steps:  # so all ranks are here
            self._keep_best()

    @contextmanager
    def _serving(self, current: LoaderPass) -> Iterator[None]:
        assert current.batch
        earlier = [] if self._is_used else [one for one in self._served if one.batch and one is not current]
        self._served, self._is_used = [*earlier, current], False
        if current.batch.num_samples:
            if not earlier:
                self._set_filler(is_filler=False)
            yield
            return
        self.is_filler_handled = False
        calls = self._set_filler(is_filler=True)
        try:
            yield
        finally:
            is_handled = self._set_filler(is_filler=False) != calls or self.is_filler_handled
        if not is_handled and not self._has_warned:
            self._has_warned = True
            self.run.warn(
                f"a batch of {current.batch.global_size} samples has none for this rank, which got a filler, and the "
                "loop has counted it as a sample: use run.mean() or run.sum(), or ask for loader.is_filler"
            )

    def _set_filler(self, *, is_filler: bool) -> int:
        """Returns a number that changes if `forward_backward` has left out a filler."""
        return sum(synchronizer.note_filler(is_filler=is_filler) for synchronizer in self.synchronizers())

    def takes_filler(self, values: Any, loader_is_filler: bool | None) -> bool:
        """Whether these values of the current batch are those of a filler. Raises ModelError if that is not clear."""
        self._is_used = self.is_filler_handled = True
        if loader_is_filler is not None:
            return loader_is_filler
        passes = [one for one in self._served if one.batch] or self.position.open_passes[:1]
        counts = {one.batch.num_samples for one in passes if one.batch}
        if 0 not in counts or len(counts) == 1:
            return 0 in counts
        if getattr(values, "shape", ())[:1] in {(count,) for count in counts if count > 1}:
            return False
        if 1 not in counts and getattr(values, "shape", ())[:1] == (1,):
            return True
        raise ModelError(
            "the loop has batches of several loaders, and only one of them has no samples for this rank: say which "
            "one the values are of, run.mean(values, loader=loader)"
        )

    # Steps

    def step(self, values: Mapping[str, float]) -> None:
        """See `Run.step`."""
        run, position = self.run, self.position
        if self.is_over:  # a loop that does not end with its loader
            self.finish()
            raise SystemExit(0)
        seconds = run.timer.end_step()
        seconds["compute"], seconds["other"] = seconds["compute"] + seconds["other"], 0.0
        self._check_restored()
        self._is_used = True
        passes = position.open_passes
        _, samples, own = map(sum, zip([0, 0, 0], *(one.since_step for one in passes), strict=True))
        if self.private:
            values, samples = self.private.step(values)
            own = 1
        if is_first := not self._has_stepped:
            self._first_step(passes)
        for one in passes:
            one.has_steps, one.since_step = True, [0, 0, 0]
        means = self._vote(values, own if samples else 1)
        if is_first:
            run.timer.restart()  # rank 0 has started the reporters, and the others have waited for that
        run.num_steps += 1
        self._add_to_epoch(means, samples or 1)
        record = self._step_end.record_step(
            {"learning_rate": run.learning_rate, **means},
            epoch=position.epoch,
            samples=samples,
            local_samples=0 if run.world.rank else samples,
            seconds=seconds,
        )
        self._is_at_limit = run.num_steps == run.settings.max_steps
        self.is_over = self.is_over or self._is_at_limit
        self._keep_best()
        must_save = position.can_continue and (self._is_at_limit or self._step_end.is_stopping)
        may_save = position.can_continue and not position.is_at_last_batch  # else the end of the epoch saves
        # The script may go on for long after the last of its steps, which therefore gets a snapshot too.
        self._step_end.finish_step(record, must_save=must_save, may_save=may_save, is_last=self.is_over)
        if may_save and self._step_end.is_stopping and not self.is_over and run.num_steps != self._total_steps:
            self._exit_preempted()

    def _check_restored(self) -> None:
        if not self._has_stepped:
            self.position.check_found()
            self.run.tracked.end_restoring()
            self.arrival.end()

    def _first_step(self, passes: list[LoaderPass]) -> None:
        self._has_stepped = True
        tracked = [synchronizer for model in self.run.tracked.models for synchronizer in model.synchronizers]
        trained = self.trained()
        if passes and trained and self._replica_of(trained) != self._replica:
            raise ModelError(
                "the loader has divided the batch without knowing the mesh of the model: call distribute() and "
                "run.track(model=model) before the loop"
            )
        self._has_all_models = all(any(one is known for known in tracked) for one in trained)
        if not self._has_all_models:
            self.run.note("the run cannot be continued, because its model is not passed to run.track()")
            self.run.saver.only_as_told()
        if passes and passes[0].length:
            self._steps_per_epoch = ceil(passes[0].length / max(passes[0].since_step[0], 1))
        self._reports.begin(self.info())

    def _vote(self, values: Mapping[str, float], weight: int) -> dict[str, float]:
        """Agree on stops and saves; returns the means of the values over ranks, which count with their `weight`."""
        run, names = self.run, sorted(values)
        checksum = crc32(" ".join(names).encode())
        totals = dict.fromkeys(_PLACES, 0.0)
        if weight:
            totals.update(zip(_PLACES, (values[name] * weight for name in names), strict=False))
        agreed = agree(self._all_ranks, MetricSums({**totals, "names": checksum}, weight), self._step_end.votes())
        if agreed.sums.metrics["names"] != checksum * run.world.size:
            raise ModelError(
                f"run.step() got {', '.join(names) or 'no values'} here, and others on another rank: pass the same "
                "names on all ranks, or use run.log() for what only rank 0 has"
            )
        self._step_end.accept(agreed.votes)
        self.is_over = self.is_over or agreed.votes.end
        means = dict(zip(names, agreed.sums.means().values(), strict=False))
        return {name: means[name] for name in values}

    def _add_to_epoch(self, means: Mapping[str, float], weight: int) -> None:
        epoch = self.position.phase, self.position.epoch
        if self._summed_epoch != epoch:
            self._summed_epoch = epoch
            self._step_end.epoch_sums = {}
        totals = {name: mean * weight for name, mean in means.items() if isfinite(mean)}
        self._step_end.add_to_epoch(MetricSums(totals, weight))
        for name in totals:
            total, samples = self._step_end.epoch_sums[name]
            self.run.final[f"train_{name}"] = total / samples

    # Checkpoints and the end

    def note_results(self, values: Mapping[str, float]) -> None:
        """They were logged. Other ranks may not know, so a checkpoint has to wait for `_keep_best`. Any rank."""
        if (best := self.run.best) and best.metric.name in values:
            self._logged = values[best.metric.name], self._num_updates(), self._has_stepped

    def _num_updates(self) -> int:
        return sum(synchronizer.num_steps for synchronizer in self.synchronizers())

    def _keep_best(self, *, can_save: bool = False) -> None:
        """Save if rank 0 has logged the best value so far. Raises ModelError if the weights have changed since."""
        run, best, position = self.run, self.run.best, self.position
        if best is None or not (can_save or (position.can_continue and not position.is_at_last_batch)):
            return
        (value, num_updates, has_stepped), self._logged = self._logged or (nan, 0, False), None
        is_stale = num_updates != self._num_updates()
        own = np.array([value if has_stepped or not is_stale else nan, is_stale and has_stepped], np.float64)
        run.world.broadcast(own)
        if own[1]:
            raise ModelError(
                f"checkpoint.keep_best: the optimizer has changed the weights since run.log() got {best.metric.name}: "
                "evaluate and log at the end of an epoch, or after optimizer.step() in a loop over run.loader() or "
                "run.steps()"
            )
        self._step_end.keep_if_best(float(own[0]))

    def snapshots(self) -> Snapshots:
        """A script tracks all its arrays."""
        yield from ()

    def checkpoint_state(self) -> dict[str, Any]:
        """See `SavedLoop`."""
        if self.private:
            self.private.restore_generators()
        strategy = next((one.strategy for one in self.synchronizers()), "")
        return {"seed": self.run.seed, "world_size": self.run.world.size, "strategy": strategy}

    def _exit_preempted(self) -> NoReturn:
        self._step_end.note_stop()
        self._end("preempted")
        raise SystemExit(Preempted.exit_code)

    def finish(self) -> None:
        """The script has come to its end."""
        self.run.tracked.check_loaded()
        if self._has_stepped or self.run.saver.is_from_snapshot:
            self._step_end.save()
        self._keep_best(can_save=True)
        self._end("completed")

    def _end(self, status: str) -> None:
        run = self.run
        self._reports.begin(self.info())
        synchronizer = next(iter(self.synchronizers()), None)
        per_epoch = self._steps_per_epoch
        epochs = run.num_steps / per_epoch if per_epoch else self.position.epoch
        self._reports.end(
            status, {"epochs": epochs, **(summary_of_model(synchronizer) if synchronizer else {"strategy": ""})}
        )

    def info(self) -> RunInfo:
        """What is known so far; totals that are not known are 0."""
        run, synchronizer = self.run, next(iter(self.synchronizers()), None)
        described = {one.source for one in self.position.open_passes[:1]}
        found = [entry for entry in self.sources if entry[0].description in described] or self.sources
        source, dataset, batch_size = found[0] if found else (None, None, 0)
        per_epoch = self._steps_per_epoch or (source and source.length) or 1
        total = self._total_steps or self._num_epochs * per_epoch * bool(source is None or source.length)
        modules = [model.module for model in run.tracked.models] or [
            thing for thing in run.tracked.objects.values() if hasattr(thing, "named_parameters")
        ]
        kinds = " and ".join(type(module).__name__ for module in dict.fromkeys(modules))
        return RunInfo(
            name=run.name,
            run_dir=run.dir,
            device=run.device_name,
            model=kinds + f", {self._num_weights:,} weights" * bool(kinds and self._num_weights),
            num_weights=self._num_weights,
            data=f"{type(dataset).__name__}: {source.description}" if source else "",
            batch_size=batch_size,
            epochs=self._num_epochs,
            total_steps=min(filter(None, (total, run.settings.max_steps)), default=0),
            first_step=run.num_steps,
            notes=(),
            **facts_of_world(run.session.world, synchronizer),
        )
