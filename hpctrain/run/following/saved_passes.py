"""The passes in a checkpoint, and which of them a resumed script means when it iterates over a loader."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from hpctrain.run.following.script_stack import ScriptCall, Site

Section = tuple[int, bool]
"""The number of loops over `run.epochs` that have begun, and whether the script is inside the last."""


@dataclass(eq=False)
class SavedPass:
    """Checkpoints of version 0.1.0 have only the first six fields.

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
    sites: list[Site] = field(default_factory=list)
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


class PendingPasses:
    """Those that the script has not begun again. `section` is that of the checkpoint."""

    def __init__(self, states: Iterable[Mapping[str, Any]] = (), section: Section = (0, False)) -> None:
        self._section = section
        self.passes = []
        for state in states:
            sites = [Site(*site) for site in state.get("sites", ())]
            self.passes.append(SavedPass(**{"section": section, "loads": "generators", **state, "sites": sites}))

    def take(
        self, source: str, other_loaders: Collection[str], section: Section, call: ScriptCall, caller: int, rounds: str
    ) -> SavedPass | None:
        """The one that this `call` of `iter()` begins again; None for a pass that the earlier run had not begun."""
        fitting = [
            saved
            for saved in self.passes
            if saved.source == source
            and saved.loader not in other_loaders
            and (saved.section == section or (saved.is_open and _is_reached(self._section, section)))
        ]
        # An evaluation must not take the pass of the training. But a line may be edited, or depend on rank or flags.
        of_site = [saved for saved in fitting if call.innermost.site in saved.sites]
        fitting = of_site or [saved for saved in fitting if _may_move(saved, call)]
        fitting = [saved for saved in fitting if rounds and saved.rounds == rounds] or fitting
        if not fitting:
            return None
        chosen = fitting[0]
        if chosen.is_open:
            still_open = [saved for saved in fitting if saved.is_open]
            chosen = max(still_open, key=lambda saved: (saved.caller == caller, saved.last_step))
        self.passes.remove(chosen)
        return chosen


def _is_reached(target: Section, section: Section) -> bool:
    return (section[0], not section[1]) >= (target[0], not target[1])


def _may_move(saved: SavedPass, call: ScriptCall) -> bool:
    return (saved.drives and bool(call.headers)) or not saved.sites or not all(site.exists() for site in saved.sites)
