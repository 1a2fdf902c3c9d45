"""`SavedPass`: an iteration over a loader, as a checkpoint holds it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

from hpctrain.run.following.script_stack import CallSite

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
