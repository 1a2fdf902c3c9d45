"""The checkpoints of a run: when one is due, writing it, and finding the one to continue from."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Generator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from math import inf, sqrt
from statistics import median_low
from typing import Any

from hpctrain.base.formatting import count, size
from hpctrain.checkpoint import manifest, reader
from hpctrain.checkpoint.background import BackgroundSave, CopyBuffers
from hpctrain.checkpoint.node_memory import NodeSnapshots
from hpctrain.checkpoint.publish import begin, publish
from hpctrain.checkpoint.snapshot import CheckpointSnapshot
from hpctrain.checkpoint.staging import Staging
from hpctrain.checkpoint.storage import Location, Storage
from hpctrain.checkpoint.write import Draft, write
from hpctrain.collectives.group import Group
from hpctrain.comm.communicator import Communicator
from hpctrain.errors import AuthenticationError, CheckpointError
from hpctrain.job.settings import Checkpoint
from hpctrain.launch.supervision import tell_failure
from hpctrain.run.start.decision import Start, lost_run_error
from hpctrain.run_dir.run_dir import RunDir
from hpctrain.security.cipher import SecretKey

Snapshots = Generator[CheckpointSnapshot, None, None]
"""They copy nothing, so write each one, or keep it `detached`, before you take the next. All ranks, to the end."""

Found = tuple[reader.Checkpoint | None, tuple[str, ...]]
"""What a run continues from, and notes for the user."""

AUTOMATIC_MINUTES = 1, 30
"""The shortest and the longest automatic interval."""
_SNAPSHOT_SECONDS = 2.0  # the shortest automatic interval
_NEW_PAGES = 4  # a snapshot that takes new memory counts as so many times slower than the next ones
SHARE = 0.02
"""Of the time, for saves."""


@dataclass
class SaveInterval:
    """The time between two saves, which is given or follows from their cost.

    In seconds, by the clock of one rank. By default it never ends.

    Attributes:
        shortest: also the first one, when no cost is known.
        longest: whatever a save costs.
        cost: of the last save.
        between_failures: so far; with frequent ones, more than `SHARE` pays, by the formula of Young.
        due_at: when the next save is due, by `time.monotonic`.
    """

    shortest: float = inf
    longest: float = inf
    cost: float = 0.0
    between_failures: float = 0.0

    def __post_init__(self) -> None:
        self.restart()

    def restart(self, elapsed: float = 0.0) -> None:
        """A save begins, or began so long ago."""
        self._began = time.monotonic() - elapsed
        self.set_cost(self.cost)

    def set_cost(self, cost: float) -> None:
        """The last save has taken so long, which decides when the next one is due."""
        self.cost = cost
        seconds = cost / SHARE
        if self.between_failures:
            seconds = min(seconds, sqrt(2 * cost * self.between_failures))
        self.due_at = self._began + min(max(seconds, self.shortest), self.longest)

    @property
    def elapsed(self) -> float:
        """Since the last save began."""
        return time.monotonic() - self._began


@dataclass
class CheckpointSaver:
    """Writes checkpoints and snapshots. All ranks create one, and call its methods unless they say otherwise.

    After each step, if some rank `votes`, all `agree`. Then they save what is due, where the loop can be continued.

    Attributes:
        settings: how often to save, and how many to keep.
        storage: where they are written.
        comm: all ranks.
        ranks_on_node: that share the memory of this one.
        on_published: is told the step and the place of each checkpoint, on all ranks.
        note: shows a message.
        saved_step: the step of the newest one that is published; -1 before the first.
        is_due: whether ranks have agreed on a checkpoint.
        wants_snapshot: whether they have agreed on a snapshot, which waits for `is_snapshot_due`.
        is_from_snapshot: whether the run continues from a step that is not in the storage.
    """

    settings: Checkpoint
    storage: Storage
    comm: Communicator
    ranks_on_node: int = 1
    on_published: Callable[[int, Location], None] = lambda step, location: None
    note: Callable[[str], None] = lambda message: None
    saved_step: int = field(default=-1, init=False)
    is_due: bool = field(default=False, init=False)
    wants_snapshot: bool = field(default=False, init=False)
    is_from_snapshot: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        is_automatic, background = self.settings.has_automatic_interval, self.settings.background
        shortest, longest = AUTOMATIC_MINUTES if is_automatic else (self.settings.every_minutes or inf,) * 2
        self._interval, self._snapshot_interval = SaveInterval(60 * shortest, 60 * longest), SaveInterval()
        self._in_background = is_automatic if background == "auto" else background
        self._buffers = CopyBuffers(self.ranks_on_node)
        self._staging = Staging()
        self._in_flight: BackgroundSave | None = None
        self._memory: NodeSnapshots | None = None
        self._snapshot_costs: deque[float] = deque(maxlen=3)
        self._added_cost = 0.0
        self._is_wanted = self.wants_snapshot = self._is_of_other_run = self._has_skipped = False

    def description(self) -> str:
        """For the header. Any rank."""
        settings, seconds = self.settings, self.settings.snapshot_seconds
        intervals = {
            "every {} to {} min ({:.0%} of the time)".format(
                *AUTOMATIC_MINUTES, SHARE
            ): settings.has_automatic_interval,
            f"every {count(settings.every_steps, 'step')}": settings.every_steps,
            f"every {settings.every_minutes:g} min": settings.every_minutes,
        }
        when = " and ".join(text for text, is_set in intervals.items() if is_set)
        when = when + ", in the background" * self._in_background if when else "at a stop and at the end"
        snapshots = "; snapshots in memory" + ("" if seconds == "auto" else f" every {seconds:g} s")
        return when + snapshots * bool(self._memory) + "; encrypted" * settings.is_encrypted

    # The start

    def find(self, start: Start, on_disk: Callable[[], Found], memory: NodeSnapshots | None) -> Found:
        """What `on_disk` finds, unless `memory` has a newer snapshot. Later snapshots go there."""
        if memory is None or not (seconds := self.settings.snapshot_seconds):
            return on_disk()
        if why := memory.why_unusable():
            memory.remove()
            self.note(f"the run goes on without snapshots in memory: {why}")
            return on_disk()
        self._memory, self._is_of_other_run = memory, start.loads_other_run
        self._snapshot_interval = (
            SaveInterval(_SNAPSHOT_SECONDS) if seconds == "auto" else SaveInterval(seconds, seconds)
        )
        if not start.resumes or start.checkpoint:
            memory.remove()
            return on_disk()
        names = self.comm.gather_objects([] if self.comm.rank else manifest.newest_first(self.storage)[:1])[0]
        listed = int(manifest.step_of(names[0])) if names else 0  # not verified, which would read all of it
        snapshot, problem = memory.newest(listed, tell_failure)
        if snapshot is None:
            checkpoint, notes = on_disk()
            memory.remove()
            return checkpoint, (problem, *notes) if problem else notes
        # Else failures that come more often than the interval would keep the run from the storage.
        began, self._interval.cost, step_in_flight = snapshot.state["last_checkpoint"]
        self._interval.restart(max(0.0, time.time() - began))
        self.is_from_snapshot, self.is_due = True, step_in_flight > listed
        return snapshot, (f"continues from the snapshot of step {snapshot.step} in the memory of the nodes",)

    def expect_failures(self, seconds_between: float) -> None:
        """Make automatic snapshots often enough for these; 0: none. Any rank."""
        self._snapshot_interval.between_failures = seconds_between
        self._snapshot_interval.set_cost(self._snapshot_interval.cost)

    def only_as_told(self) -> None:
        """Make neither automatic checkpoints nor snapshots, because the run could not continue from them."""
        self.settings = self.settings.model_copy(update={"automatic": False})
        self.__post_init__()

    def only_in_storage(self) -> None:
        """Make no snapshots, and save nothing in the background: checkpoints get files that are written apart."""
        self.end()
        self._memory, self._snapshot_interval = None, SaveInterval()
        self._in_background = self.wants_snapshot = False

    def add_cost(self, seconds: float) -> None:
        """Preparing the next checkpoint or snapshot took so long, which counts for the interval after it. Any rank."""
        self._added_cost += seconds

    # What is due

    def is_due_by_steps(self, step: int) -> bool:
        """Whether a checkpoint is due after this number of steps; the same on all ranks."""
        every = self.settings.every_steps
        return bool(every) and step % every == 0

    def _news(self, is_wanted: bool) -> tuple[bool, bool, bool, bool]:
        """Only rank 0 looks at its clock; the others learn from its vote that a save is due by time."""
        now = time.monotonic() if self.comm.rank == 0 else -inf
        return (
            is_wanted and not self._is_wanted,
            now >= self._interval.due_at and not (self.is_due or self._in_flight),
            now >= self._snapshot_interval.due_at and not self.wants_snapshot,
            self._in_flight is not None and self._in_flight.has_news,
        )

    def votes(self, is_wanted: bool) -> bool:
        """Whether this rank asks all to `agree`. `is_wanted`: whether its user has asked for a checkpoint. Any rank."""
        return any(self._news(is_wanted))

    def agree(self, is_wanted: bool) -> None:
        """Learn what is due, and go on with a save in the background. Raises its errors: see `save`."""
        own = self._news(is_wanted), self._in_flight.progress if self._in_flight else None
        news_of_all, progress = zip(*self.comm.gather_objects(own), strict=True)
        wanted, by_time, snapshot, news = map(any, zip(*news_of_all, strict=True))
        self._is_wanted |= wanted
        self.wants_snapshot |= snapshot
        self.is_due |= wanted or by_time or (snapshot and self._is_of_other_run)
        if news:
            self._go_on(lambda save: save.advance(progress))

    def is_snapshot_due(self, step: int) -> bool:
        """Never before the run has a checkpoint to fall back on, if it began with that of another run. Any rank."""
        return self.wants_snapshot and not self._is_of_other_run and step > max(self.saved_step, 0)

    # Saves

    def save(self, step: int, state: Mapping[str, Any], snapshots: Snapshots, *, prunes: bool = True) -> Location:
        """Save a checkpoint in three steps: snapshot, write, publish. Returns where it is.

        `state`: its numbers and strings. Raises, on every rank, CheckpointError if it cannot be written, and
        NonFiniteLossError if weights are not finite.
        """
        draft = self._begin(step, state)
        with closing(snapshots):
            # A loop's variable would keep the previous snapshot alive.
            written = list(map(partial(write, draft, staging=self._staging), snapshots))
        location = publish(self.comm, draft, written, self.settings.keep if prunes else None)
        self._interval.set_cost(self._interval.elapsed)
        self._published(step, location)
        return location

    def save_periodic(self, step: int, state: Mapping[str, Any], snapshots: Snapshots) -> None:
        """The same, in the background if the settings say so."""
        if not self._in_background or self._is_of_other_run or (self._is_wanted and self.settings.background == "auto"):
            self.save(step, state, snapshots)
            return
        draft = self._begin(step, state)
        with closing(snapshots):
            self._in_flight = BackgroundSave(self.comm, draft, snapshots, self._buffers, self.settings.keep)
        lacking = self._in_flight.lacking_bytes
        self._interval.set_cost(self._interval.elapsed)
        if most := max(lacking):
            self._in_background = False
            self.note(
                f"training waits while checkpoints are written: rank {lacking.index(most)} has no memory to spare for "
                f"a copy of {size(most)}"
            )
            self.release_buffers()

    def _begin(self, step: int, state: Mapping[str, Any]) -> Draft:
        self.wait()
        self._interval.restart(self._added_cost)
        self._added_cost = 0.0
        self.is_due = self._is_wanted = False
        return begin(self.comm, self.storage, step, {"step": step, **state})

    def wait(self) -> None:
        """Until a save in the background is published. Raises its errors: see `save`."""
        self._go_on(BackgroundSave.wait)

    def _go_on(self, how: Callable[[BackgroundSave], Location | None]) -> None:
        save, self._in_flight = self._in_flight, None  # its error is raised once
        if save and (location := how(save)):
            # The thread takes cores and bandwidth from the training.
            self._interval.set_cost(self._interval.cost + save.seconds)
            self._published(save.step, location)
        else:
            self._in_flight = save

    def _published(self, step: int, location: Location) -> None:
        self.saved_step, self._is_of_other_run = step, False
        self.on_published(step, location)

    def save_snapshot(self, step: int, collect: Callable[[], tuple[Mapping[str, Any], Snapshots]]) -> bool:
        """Save the result of `collect` in the memory of the nodes. Returns whether that was possible."""
        assert self._memory, "none is due"
        self.wants_snapshot = False
        self._snapshot_interval.restart(self._added_cost)
        self._added_cost = 0.0
        state, snapshots = collect()
        last = time.time() - self._interval.elapsed, self._interval.cost, self._in_flight.step if self._in_flight else 0
        with closing(snapshots):
            problem = self._memory.save(step, {"step": step, **state, "last_checkpoint": last}, snapshots)
        is_first_use = self._memory.has_grown and not problem
        self._snapshot_costs.append(self._snapshot_interval.elapsed / (_NEW_PAGES if is_first_use else 1))
        # One slow snapshot must not leave a long gap.
        self._snapshot_interval.set_cost(median_low(self._snapshot_costs))
        if problem and not self._has_skipped:
            self.note(f"snapshots in memory are skipped from step {step} on, while this lasts: {problem}")
        self._has_skipped = bool(problem)
        return not problem

    @property
    def snapshot_bytes(self) -> int:
        """What `end` would free of this rank's snapshots. 0 while the run may still read one of them. Any rank."""
        is_in_use = self.is_from_snapshot and self.saved_step < 0
        return self._memory.num_bytes if self._memory and not is_in_use else 0

    def release_buffers(self) -> None:
        """Complete a save in the background, and free the memory of its copy. Raises its errors: see `save`."""
        self.wait()
        self.close()

    def end(self) -> None:
        """Free the memory of copies and snapshots, as after the save for a stop or for the end of training."""
        self.release_buffers()
        if self._memory:
            self._memory.remove()

    def close(self) -> None:
        """Before the run directory is unlocked, also after a failure. Any rank."""
        if self._in_flight:
            self._in_flight.close()
        self._in_flight = None
        self._buffers.release()
        self._staging.release()


def find_checkpoint(start: Start, run_dir: RunDir, world: Group, key: SecretKey | None = None) -> Found:
    """The checkpoint that was decided on, the same on every rank, and notes for the user about others. All ranks.

    Raises CheckpointError, on every rank, if there are checkpoints but none can be read, or the requested one cannot
    be read. `key`: that of the requested one.
    """
    if start.checkpoint:
        return reader.read(start.checkpoint, world.comm, key, world.node_comm), ()
    if not start.resumes:
        return None, ()
    # On one node, the page cache has what was verified. Only a checkpoint of another run could be pruned meanwhile.
    node = world.node_comm if world.num_nodes > 1 else None
    try:
        checkpoint, problems = reader.newest(run_dir.storage, world.comm, node)
    except AuthenticationError as error:
        raise AuthenticationError(f"{error}. To continue without that checkpoint, move it away") from None
    if checkpoint is None and problems:
        raise CheckpointError("no readable checkpoint: " + "; ".join(problems))
    if checkpoint is None and start.run and start.run.has_saved:
        raise lost_run_error(start.request, start.run)
    return checkpoint, tuple(problems)
