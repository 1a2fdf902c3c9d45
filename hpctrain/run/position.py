"""`LoopPosition`: where a script is in its loops over epochs and steps, and how a continued run gets there again.

A continued script runs from its top. Epochs before that of the checkpoint are left out.
`LoaderPasses` has the place in it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from hpctrain.data.order import SampleOrder
from hpctrain.run.following.passes import Section
from hpctrain.run.following.source_loops import SourceLoop


class LoopPosition:
    """The same on all ranks.

    Attributes:
        phase: the number of calls of `run.epochs` so far.
        saved_phase: that of the checkpoint.
        epoch: the current one; after the last, their number.
        is_inside: whether the script is in `run.epochs`.
        steps_loop: the number of the loop over `run.steps` that it is in, or 0.
        step: what that has last yielded.
        epoch_loops, step_loops: the loops in its source that get their items from those two.
        order: of the samples of all loaders; a run keeps the one that it began with.
        target: the position of the checkpoint, until the script is there.
    """

    def __init__(self) -> None:
        self.phase = self.saved_phase = self.epoch = 0
        self.is_inside = False
        self.steps_loop = self.step = self._num_steps_loops = 0
        self.epoch_loops: set[SourceLoop] = set()
        self.step_loops: set[SourceLoop] = set()
        self.order: SampleOrder = "auto"
        self.target: Mapping[str, Any] | None = None
        self._counts: Counter[str] = Counter()  # of the passes of this epoch, by source
        self._saved_counts: Mapping[str, int] = {}
        self._first_phases: dict[str, int] = {}  # of each round of the script's own loops

    def state_dict(self) -> dict[str, Any]:
        return {
            "phase": self.phase,
            "epoch": self.epoch,
            "is_inside": self.is_inside,
            "order": self.order,
            "counts": dict(self._counts),
            "first_phases": self._first_phases,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """At the start of the script."""
        self.target, self.order = state, state.get("order", "sorted")
        self.saved_phase = state["phase"]
        self._first_phases = dict(state.get("first_phases", {}))
        self._arrive()

    def _arrive(self) -> None:
        target = self.target
        if target and (target["phase"], target["is_inside"]) == self.section:
            self.target, self.epoch = None, target["epoch"]
            self._saved_counts = target["counts"]
            self.restore_counts()

    def restore_counts(self) -> None:
        """Passes that the script has begun on its way to the checkpoint do not change the order of later ones."""
        if not self.target:
            self._counts = Counter(self._saved_counts)

    @property
    def section(self) -> Section:
        return self.phase, self.is_inside

    @property
    def phase_and_epoch(self) -> tuple[int, int]:
        return self.phase, self.epoch

    @property
    def loops_ahead(self) -> int | None:
        """The loops over `run.epochs` that begin before the place of the checkpoint; None once the script is there."""
        return self.target["phase"] - self.phase if self.target else None

    def enter_epochs(self, loops: set[SourceLoop], rounds: str) -> bool:
        """Returns False if the run that is continued has left this loop behind. `rounds`: see `ScriptStack`."""
        self.phase += 1
        if rounds:
            if self.target and self._first_phases and rounds not in self._first_phases and not self.target["is_inside"]:
                self.phase, self.target = self.target["phase"] + 1, None  # the script has left out all earlier rounds
            self.phase = max(self.phase, self._first_phases.setdefault(rounds, self.phase))
        self.epoch, self.is_inside, self.epoch_loops = 0, True, loops
        self._counts.clear()
        self._arrive()
        return self.target is None

    def next_epoch(self) -> None:
        self.epoch += 1
        self._counts.clear()

    def leave_epochs(self) -> None:
        """For whatever reason."""
        self.is_inside, self.epoch_loops = False, set()
        self._counts.clear()
        self._arrive()

    @contextmanager
    def in_steps(self, loops: set[SourceLoop]) -> Iterator[None]:
        self._num_steps_loops += 1
        self.steps_loop, self.step_loops = self._num_steps_loops, loops
        try:
            yield
        finally:
            self.steps_loop, self.step_loops = 0, set()

    def next_key(self, source: str) -> int:
        """That of a new pass over a loader with this description."""
        count = self._counts[source]
        self._counts[source] += 1
        return self.epoch + (count << 24 if self.phase else count) + (max(self.phase - 1, 0) << 48)
