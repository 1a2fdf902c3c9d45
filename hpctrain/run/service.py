"""`Service`: how an optional feature takes part in a run. `start/choose_services.py` says which ones a run has."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hpctrain.checkpoint.state import CheckpointState
    from hpctrain.parallel.synchronizer import Synchronizer
    from hpctrain.run.following.passes import LoaderPass, SavedPass, UsedBatches
    from hpctrain.run.following.source_loops import SourceLoop
    from hpctrain.run.loading.batch_source import BatchSource
    from hpctrain.run.reporters.reporter import EndedStep, Reporter
    from hpctrain.run.saving.checkpoint_saver import Found, Snapshots


class Service:
    """Base class of all services; it does nothing. The methods are in the order in which a run calls them.

    Creating a service opens it. Unlike a reporter it exists on all ranks, and may communicate where all call it.

    Attributes:
        observes_steps: whether it needs to see the batches and weights of each step, and may set `run.wants_end`.
    """

    observes_steps = False

    def find_checkpoint(self, find: Callable[[], Found]) -> Found:
        """Return the result of `find`, which may be called more than once. All ranks."""
        return find()

    def on_job(self, synchronizer: Synchronizer) -> None:
        """The run is that of a job, which trains this model. All ranks."""

    def with_reporters(self, reporters: Sequence[Reporter], settings: Mapping[str, Any]) -> Sequence[Reporter]:
        """Return these reporters and its own. `settings` has a table for each section. Rank 0."""
        return reporters

    def before_steps(self) -> None:
        """The loop of a job begins, or a script has opened its run. All ranks."""

    def on_batch(self, data: Any, num_samples: int) -> None:
        """The loop gets this rank's part of a batch."""

    def confirm_resume(self) -> None:
        """A resumed training has loaded all, and has changed no result yet. May raise InputError. All ranks."""

    def on_commit(self) -> None:
        """The run directory now belongs to this start: see `StartTransaction`. Rank 0."""

    def after_step(self, ended: EndedStep, snapshots: Callable[[], Snapshots]) -> None:
        """A step has ended on this rank. `snapshots` gives the arrays of a checkpoint that the run does not track."""

    def on_results(self, results: Mapping[str, float]) -> None:
        """An evaluation has ended, or the script has logged values. Any rank."""

    def state(self) -> CheckpointState:
        """Return its entries in the state of a checkpoint. All ranks."""
        return {}

    def on_published(self, step: int) -> None:
        """The checkpoint of this step is complete. All ranks."""

    def on_snapshot(self, step: int) -> None:
        """The memory of the nodes holds this step. All ranks."""

    def on_completed_again(self) -> None:
        """A run that was complete has ended without a step, and so without a commit. Rank 0."""

    def summary_of_results(self) -> dict[str, Any]:
        """Return the entries of summary.json that follow the final figures. All ranks."""
        return {}

    def summary_of_times(self) -> dict[str, Any]:
        """Return the entries of summary.json that follow the times. All ranks."""
        return {}

    def on_end_without_summary(self, status: str) -> None:
        """The run ends without a commit, so summary.json does not show its status. Rank 0."""

    def finish(self, status: str) -> None:
        """The run has reported its end, and has not failed. All ranks."""

    def close(self) -> None:
        """The `with` block ends, in whatever way. It must not communicate."""


class LoopService(Service):
    """One that also follows the loop of a script. Any rank may call a method, unless it says otherwise."""

    def on_dataset(self, dataset: Any, options: Mapping[str, Any]) -> None:
        """The script asks for a loader with these options. All ranks."""

    def on_source(self, source: BatchSource) -> None:
        """That loader will read from this source. All ranks."""

    def on_track(self, objects: Mapping[str, Any]) -> None:
        """The script has passed these to `run.track`."""

    def on_loop(self, *, is_baseline: bool = True, has_rounds: bool = True) -> None:
        """The script begins a loop, or has tracked objects. `is_baseline`: whether training has changed nothing yet."""

    def on_pass(self, saved: SavedPass | None) -> None:
        """A pass over a loader begins, and the checkpoint is loaded."""

    def before_vote(self, read: Sequence[LoaderPass]) -> None:
        """The script ends a step, for which it has read from these passes."""

    def after_vote(self, used: Mapping[LoaderPass, UsedBatches]) -> None:
        """The ranks have agreed on a step with these batches, which the run has not counted yet. All ranks."""

    def on_logged(self, values: Mapping[str, float], *, is_metric: bool = False) -> None:
        """They should be equal on all ranks. `is_metric`: they are from torchmetrics, and not from `run.log`."""

    def on_meeting(self) -> None:
        """All ranks are about to save, or have come to the end of the script."""

    def on_save_place(self, loops: Collection[SourceLoop], *, is_between_rounds: bool) -> None:
        """A save follows. A resumed script would go on with the next round of one of these loops."""


class Services:
    """The services of a run, in the order of their opening.

    A step calls only the hooks that have work: those that a service overrides, and has not paused.

    Attributes:
        on_batch, after_step, before_vote, after_vote: these methods of the services, to be called in each step.
        wake_step: the step after which `wake` has work.
    """

    _STEP_HOOKS = "on_batch", "after_step", "before_vote", "after_vote"

    def __init__(self) -> None:
        self._services: list[Service] = []
        self._paused: set[Callable[..., None]] = set()
        self._sleeping: dict[Callable[..., None], int] = {}  # paused hooks, with the last step without them
        self.wake_step: float = inf
        self.on_batch: tuple[Callable[[Any, int], None], ...] = ()
        self.after_step: tuple[Callable[[EndedStep, Callable[[], Snapshots]], None], ...] = ()
        self.before_vote: tuple[Callable[[Sequence[LoaderPass]], None], ...] = ()
        self.after_vote: tuple[Callable[[Mapping[LoaderPass, UsedBatches]], None], ...] = ()

    def __iter__(self) -> Iterator[Service]:
        return iter(self._services)

    def __reversed__(self) -> Iterator[Service]:
        return reversed(self._services)

    def append(self, service: Service) -> None:
        """Add a service that is called after the others."""
        self.insert(len(self._services), service)

    def insert(self, place: int, service: Service) -> None:
        """Add a service that is called before the one in this place."""
        self._services.insert(place, service)
        self._compose()

    def set_active(self, hook: Callable[..., None], is_active: bool) -> None:
        """Pause a hook of steps, such as `service.after_step`, or let steps call it again."""
        if is_active == (hook in self._paused):
            self._paused ^= {hook}
            self._compose()

    def pause_through(self, hook: Callable[..., None], step: int) -> None:
        """Pause a hook until this step has ended."""
        self.set_active(hook, False)
        self._sleeping[hook] = step
        self.wake_step = min(self.wake_step, step)

    def wake(self) -> None:
        """The step `wake_step` has ended."""
        for hook in [hook for hook, step in self._sleeping.items() if step == self.wake_step]:
            del self._sleeping[hook]
            self.set_active(hook, True)
        self.wake_step = min(self._sleeping.values(), default=inf)

    def _compose(self) -> None:
        for name in self._STEP_HOOKS:
            idle = getattr(LoopService, name)
            hooks = [getattr(service, name) for service in self if getattr(type(service), name, idle) is not idle]
            setattr(self, name, tuple(hook for hook in hooks if hook not in self._paused))
