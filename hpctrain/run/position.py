"""`LoopPosition`: where a script is in its epochs and in its loaders, and how a continued run gets there again.

A continued script runs from its top. Epochs before that of the checkpoint are left out. In that epoch, a pass over a
loader that was finished yields nothing if it had steps, and is repeated if it had none, as an evaluation. A pass that
was open goes on at its next batch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from hpctrain.data.order import SampleOrder
from hpctrain.errors import SettingsError
from hpctrain.run.loading.batch_source import LoadedBatch


@dataclass(eq=False)
class LoaderPass:
    """One iteration over a loader.

    Attributes:
        source: the description of the loader, by which a continued run finds it.
        key: of its order and its random numbers; in the first pass of an epoch, that epoch.
        num_batches: that it has yielded.
        state: of the last of them.
        has_steps: whether the run has made a step while it was open.
        batch: the last one, in this start.
        length: of the pass, if it is known.
        since_step: the batches since the last step: their number, their samples, and those of this rank.
    """

    source: str
    key: int
    num_batches: int = 0
    state: Any = None
    has_steps: bool = False
    is_open: bool = True
    batch: LoadedBatch | None = None
    length: int | None = None
    since_step: list[int] = field(default_factory=lambda: [0, 0, 0])

    def advance(self, batch: LoadedBatch) -> None:
        """The loop gets this batch."""
        self.batch, self.state = batch, batch.state
        self.num_batches += 1
        more = 1, batch.global_size, batch.num_samples
        self.since_step = [before + added for before, added in zip(self.since_step, more, strict=True)]


_SAVED = ("source", "key", "num_batches", "state", "has_steps", "is_open")


class LoopPosition:
    """The same on all ranks.

    Attributes:
        phase: the number of calls of `run.epochs` so far.
        epoch: the current one; after the last, their number.
        is_inside: whether the script is in `run.epochs`.
        passes: those of this epoch, and earlier ones that are still open.
        order: of the samples of all loaders; a run keeps the one that it began with.
    """

    def __init__(self) -> None:
        self.phase = self.epoch = 0
        self.is_inside = False
        self.order: SampleOrder = "auto"
        self.passes: list[LoaderPass] = []
        self._counts: Counter[str] = Counter()  # of the passes of this epoch, by source
        self._target: Mapping[str, Any] | None = None  # the position of the checkpoint, until the script is there
        self._pending: list[LoaderPass] = []  # its passes that the script has not begun again
        self._is_found = True  # whether it has begun one of those that were open

    def state_dict(self) -> dict[str, Any]:
        """Passes that ended inside an open one are left out: the script will not come by them again."""
        if self._target:
            return {**self._target}
        passes = [*self.passes, *self._pending]
        first_open = next((number for number, one in enumerate(passes) if one.is_open), len(passes))
        kept = [*passes[:first_open], *(one for one in passes[first_open:] if one.is_open)]
        trained = {one.source for one in kept if one.has_steps or one.is_open}
        return {
            "phase": self.phase,
            "epoch": self.epoch,
            "is_inside": self.is_inside,
            "order": self.order,
            "counts": dict(self._counts),
            "passes": [{key: getattr(one, key) for key in _SAVED} for one in kept if one.source in trained],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """At the start of the script."""
        self._target, self.order = state, state.get("order", "sorted")
        self._arrive()

    def _arrive(self) -> None:
        target = self._target
        if target and (target["phase"], target["is_inside"]) == (self.phase, self.is_inside):
            self._target, self.epoch = None, target["epoch"]
            self._counts = Counter(target["counts"])
            self._pending = [LoaderPass(**saved) for saved in target["passes"]]
            self._is_found = not any(one.is_open and one.num_batches for one in self._pending)

    @property
    def loops_ahead(self) -> int | None:
        """The loops over `run.epochs` that begin before the place of the checkpoint; None once the script is there."""
        return self._target["phase"] - self.phase if self._target else None

    def enter_epochs(self) -> bool:
        """Returns False if the run that is continued has left this loop behind."""
        self.phase, self.epoch, self.is_inside = self.phase + 1, 0, True
        self._forget_passes()
        self._arrive()
        return self._target is None

    def next_epoch(self) -> None:
        """The script has run to the end of an epoch. Raises SettingsError, see `check_found`."""
        self.epoch += 1
        self._forget_passes()

    def leave_epochs(self) -> None:
        """For whatever reason."""
        self.is_inside = False
        self._forget_passes()
        self._arrive()

    def _forget_passes(self) -> None:
        self.passes = [one for one in self.passes if one.is_open]
        self._pending = [one for one in self._pending if one.is_open]
        self._counts.clear()

    def begin_pass(self, source: str) -> tuple[LoaderPass, bool]:
        """The pass that a loader begins now, and whether it is one that was open in the checkpoint.

        It is not open if it was finished then, and must yield nothing.
        """
        saved = next((one for one in self._pending if one.source == source), None)
        if saved is None:
            count = self._counts[source]
            self._counts[source] += 1
            key = self.epoch + (count << 24 if self.phase else count) + (max(self.phase - 1, 0) << 48)
            self.passes.append(LoaderPass(source, key))
            return self.passes[-1], False
        self._pending.remove(saved)
        self._is_found = self._is_found or saved.is_open
        self.passes.append(saved if saved.is_open or saved.has_steps else LoaderPass(source, saved.key))
        return self.passes[-1], saved.is_open

    @property
    def open_passes(self) -> list[LoaderPass]:
        """Those that have yielded a batch in this start."""
        return [one for one in self.passes if one.is_open and one.batch]

    @property
    def can_continue(self) -> bool:
        """Whether a run could go on from here: inside an epoch, only a loader knows how far it has come."""
        return not self.is_inside or bool(self.open_passes)

    @property
    def is_at_last_batch(self) -> bool:
        """Whether the pass that makes up this epoch has no further batch."""
        return self.is_inside and any(one.batch and one.batch.is_last for one in self.open_passes[:1])

    def check_found(self) -> None:
        """Raise SettingsError if the script makes a step, although it has not come to the place of the checkpoint."""
        advice = "Restore the script and its data, or start again in another directory"
        if self._target:
            place = "inside" if self._target["is_inside"] else "after"
            raise SettingsError(
                f"the checkpoint was written {place} a loop over run.epochs(), but the script makes a step before it, "
                f"which the earlier run has made already: make all steps in such loops. {advice}"
            )
        if not self._is_found:
            before = next(one.source for one in self._pending if one.is_open)
            now = self.passes[-1].source if self.passes else "no loader of the run"
            raise SettingsError(
                f"the run cannot be continued with other data or batches: it was trained on {before}, and now on "
                f"{now}. {advice}"
            )
