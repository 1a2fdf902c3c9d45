"""The passes of a script over its loaders, the iterators that they make up, and what checkpoints hold."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from hpctrain.run.following.batch_window import BatchWindow
from hpctrain.run.following.read_ahead import MOST_AHEAD, ReadAhead
from hpctrain.run.following.script_stack import CallSite, ScriptCall
from hpctrain.run.following.source_loops import SourceLoop
from hpctrain.run.loading.batch_source import LoadedBatch

Section = tuple[int, bool]
"""The number of loops over `run.epochs` that have begun, and whether the script is inside the last."""


@dataclass(eq=False)
class SavedPass:
    """The earliest checkpoints have only the first six fields.

    Attributes:
        source: the description of the loader.
        key: of its order and its random numbers; in the first pass of an epoch, that epoch.
        num_batches: that steps have used.
        state: of the last of them.
        has_steps: whether the run has made a step while it was open.
        section: in which its iterator began.
        loader: tells loaders with the same description apart; empty for one that was created between steps.
        sites: the lines at which its iterator has called `iter()` on the loader.
        caller: a checksum of all lines that led to the first batch.
        rounds: see `ScriptStack.rounds`.
        last_step: the last one that read from it.
        drives: whether a loop over it makes steps.
        is_shared: whether all ranks read it.
        ends_with_epoch: whether each epoch has a new iterator, if that is known.
        next_keys: of the passes after it that were begun by reading ahead.
        loads: what is loaded again when the script comes to it.
    """

    source: str
    key: int
    num_batches: int
    state: Any
    has_steps: bool
    is_open: bool
    section: Section
    loader: str = ""
    sites: list[CallSite] = field(default_factory=list)
    caller: int = 0
    rounds: str = ""
    last_step: int = 0
    drives: bool = True
    is_shared: bool = True
    ends_with_epoch: bool | None = None
    next_keys: list[int] = field(default_factory=list)
    loads: Literal["all", "generators", "nothing"] = "nothing"

    def state_dict(self) -> dict[str, Any]:
        return {**vars(self), "sites": [tuple(site) for site in self.sites]}


class UsedBatches(NamedTuple):
    """Those of one feed in one step."""

    num_batches: int
    num_samples: int
    num_local_samples: int


@dataclass(eq=False)
class Feed:
    """One pass, or the series of passes that an endless iterator makes.

    Attributes:
        section, caller, sites, next_keys: see `SavedPass`.
        headers: the loops that get their items from it.
        drives: whether one of those makes steps.
        is_shared: whether a step has shown that all ranks read it.
        epoch: in which it was last read, with the phase.
        ends_with_epoch: whether each epoch has a new one; None until the next epoch shows that.
        marks: for its last batches the pass, and what that was before: its number of batches, and its state.
        num_read: since the last step.
        samples_read: in those batches, of all ranks and of this one.
        num_left: the batches that it had read at the last step, and that no step has used.
    """

    section: Section
    caller: int
    window: BatchWindow
    is_in_thread: bool
    sites: list[CallSite] = field(default_factory=list)
    next_keys: list[int] = field(default_factory=list)
    headers: set[SourceLoop] = field(default_factory=set)
    drives: bool = False
    is_shared: bool = False
    epoch: tuple[int, int] | None = None
    ends_with_epoch: bool | None = None
    ahead: ReadAhead = field(default_factory=ReadAhead)
    marks: deque[tuple[LoaderPass, int, Any]] = field(default_factory=lambda: deque(maxlen=MOST_AHEAD))
    num_read: int = 0
    num_left: int = 0
    samples_read: tuple[int, int] = (0, 0)
    _num_per_step: int = 1

    @property
    def num_unused(self) -> int:
        """The batches that a resumed script must read again."""
        return self.num_left + min(self.num_read, self.ahead.after_step)

    def end_step(self, num_uses: int, *, is_open: bool) -> UsedBatches:
        """Returns what a step with this many means or sums has used."""
        # How many batches remain for later steps.
        ahead, num_waiting = self.ahead, self.num_left + self.num_read
        if not ahead.is_known and (self.window.has_queue or ahead.before_loop):
            num_used = max(num_uses, 1) if self.num_read or not is_open else 0
            self.num_left = max(num_waiting - num_used, 0)  # a guess, while saves wait
        elif is_open or not ahead.count:
            self.num_left = ahead.count
            self._num_per_step = max(min(self.num_read, num_waiting - ahead.count), 1)
        else:
            self.num_left = max(num_waiting - self._num_per_step, 0)

        # The step has used the others.
        used = UsedBatches(self.num_read, *self.samples_read)
        if self.num_left or num_waiting > self.num_read:
            batches = [*reversed(self.window.recent)][self.num_left : num_waiting]
            num_samples = sum(batch.global_size for batch in batches)
            used = UsedBatches(len(batches), num_samples, sum(batch.num_samples for batch in batches))

        self.num_read, self.samples_read = 0, (0, 0)
        while not ahead.is_watching and len(self.marks) > self.num_left:
            self.marks.popleft()  # the state of a stream may be large
        return used

    def release(self) -> None:
        """Drop what is only needed while the script has its batches."""
        self.marks.clear()
        self.ahead.stop_watching()
        self.window.close()


@dataclass(eq=False)
class LoaderPass:
    """One iteration over a loader.

    Attributes:
        source, loader, key, num_batches, state, has_steps, is_open, rounds, last_step: see `SavedPass`.
        call: that of `iter()`.
        batch: the last one, in this start.
        length: of the pass, if it is known.
        is_inner: whether it began in a round of a loop that a resumed script leaves out; None until the next step.
        steps_loop: the number of the loop over `run.steps` that made its last step, or 0.
        began: the clock of `LoaderPasses` at its first batch.
    """

    source: str
    loader: str
    key: int
    feed: Feed
    call: ScriptCall
    rounds: str
    num_batches: int = 0
    state: Any = None
    has_steps: bool = False
    is_open: bool = True
    last_step: int = 0
    batch: LoadedBatch | None = None
    length: int | None = None
    is_inner: bool | None = None
    steps_loop: int = 0
    began: int = 0

    def advance(self, batch: LoadedBatch) -> None:
        """The script gets this batch."""
        feed = self.feed
        # Only a sampler's state is a function. That of any batch also has the state in which the pass began.
        state = batch.state if callable(batch.state) and not self.num_batches else self.state
        feed.marks.append((self, self.num_batches, state))
        feed.num_read += 1
        feed.samples_read = (feed.samples_read[0] + batch.global_size, feed.samples_read[1] + batch.num_samples)
        self.batch, self.state = batch, batch.state
        self.num_batches += 1

    def is_over_same_loader(self, other: LoaderPass) -> bool:
        return (self.source, self.loader) == (other.source, other.loader)

    def resume(self, saved: SavedPass) -> None:
        """A finished pass without steps is repeated."""
        self.key = saved.key
        if not (saved.is_open or saved.has_steps):
            return
        self.num_batches, self.state = saved.num_batches, saved.state
        self.has_steps, self.is_open, self.last_step = saved.has_steps, saved.is_open, saved.last_step
        feed = self.feed
        feed.sites = [site for site in saved.sites if site.exists()]
        feed.next_keys = [*saved.next_keys]
        feed.drives, feed.is_shared, feed.ends_with_epoch = saved.drives, saved.is_shared, saved.ends_with_epoch

    def saved(self, num_unused: int) -> SavedPass:
        """As it was before its feed read the last `num_unused` batches, which may be an earlier pass."""
        feed = self.feed
        saved = SavedPass(
            self.source,
            self.key,
            self.num_batches,
            self.state,
            self.has_steps,
            self.is_open,
            section=feed.section,
            loader=self.loader,
            sites=[*feed.sites],
            caller=feed.caller,
            rounds=self.rounds,
            last_step=self.last_step,
            drives=feed.drives,
            is_shared=feed.is_shared,
            ends_with_epoch=feed.ends_with_epoch,
            next_keys=[*feed.next_keys],
        )
        if not num_unused:
            return saved
        marks = [*feed.marks][-num_unused:]
        first, *later = dict.fromkeys(one for one, _, _ in marks)
        _, num_batches, state = marks[0]
        next_keys = [*(one.key for one in later), *feed.next_keys]
        return replace(saved, key=first.key, num_batches=num_batches, state=state, is_open=True, next_keys=next_keys)
