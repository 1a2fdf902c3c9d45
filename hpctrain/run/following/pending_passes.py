"""`PendingPasses`: finds the pass of the checkpoint that a resumed script means when it iterates over a loader."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from hpctrain.run.following.passes import LoaderPass, SavedPass, Section
from hpctrain.run.following.script_stack import CallSite, ScriptCall


class PendingPasses:
    """Until training goes on, an open pass can be taken from an iterator that turns out not to be the saved one."""

    def __init__(self, states: Iterable[Mapping[str, Any]] = (), section: Section = (0, False)) -> None:
        """`section` is that of the checkpoint."""
        self._section = section
        self._offered = []
        self._takers: dict[SavedPass, LoaderPass] = {}
        self._has_resumed = False
        for state in states:
            sites = [CallSite(*site) for site in state.get("sites", ())]
            self._offered.append(SavedPass(**{"section": section, "loads": "generators", **state, "sites": sites}))

    @property
    def untaken(self) -> list[SavedPass]:
        return [saved for saved in self._offered if saved not in self._takers]

    def find(self, current: LoaderPass, other_loaders: Collection[str], *, needs_batch: bool) -> SavedPass | None:
        """None for a pass that the earlier run had not begun. `needs_batch`: whether the script would fail without."""
        while saved := self._best_for(current, other_loaders):
            self._offered.remove(saved)
            is_empty = saved.has_steps and (not saved.is_open or saved.num_batches == current.length)
            if not (needs_batch and is_empty):
                return saved
        return None

    def _best_for(self, current: LoaderPass, other_loaders: Collection[str]) -> SavedPass | None:
        call, section = current.call, current.feed.section
        fitting = [
            saved
            for saved in self._offered
            if saved.source == current.source
            and saved.loader not in other_loaders
            and (saved.section == section or (saved.is_open and _is_reached(self._section, section)))
        ]

        # An evaluation must not take the pass of the training. But a line may be edited, or depend on rank or flags.
        of_site = [saved for saved in fitting if call.innermost.site in saved.sites]
        fitting = of_site or [saved for saved in fitting if _may_move(saved, call)]
        fitting = [saved for saved in fitting if current.rounds and saved.rounds == current.rounds] or fitting

        # Finished passes come in their order. Among open ones, the caller decides, and then the latest step.
        if fitting and not fitting[0].is_open:
            return fitting[0]
        still_open = [saved for saved in fitting if saved.is_open]
        return max(still_open, key=lambda saved: (saved.caller == current.feed.caller, saved.last_step), default=None)

    def hand_over(self, saved: SavedPass, current: LoaderPass) -> LoaderPass | None:
        """Let the current pass go on from the saved one. Returns the pass that had taken it before."""
        current.resume(saved)
        earlier = self._takers.get(saved)
        if saved.is_open and not self._has_resumed:
            self._takers[saved] = current
        return earlier

    def offer_again(self) -> None:
        """The script skips a loop, so the iterators that it has prepared may not be the saved ones."""
        self._offered += [saved for saved in self._takers if saved not in self._offered]

    def take_back(self, dropped: LoaderPass) -> None:
        """The script has let go of an iterator: one of a skipped loop, or one with which an edit looks at a batch."""
        for saved, taker in [*self._takers.items()]:
            is_look = not (dropped.feed.headers or dropped.call.innermost.site in saved.sites)
            is_other = saved.caller not in (0, dropped.feed.caller) and not saved.drives
            if taker.feed is dropped.feed and (is_look or is_other or saved in self._offered):
                del self._takers[saved]
                self._offered = [*(other for other in self._offered if other is not saved), saved]
                dropped.has_steps = False

    def missing(self, sources: Collection[str]) -> SavedPass | None:
        """The open pass that training should have gone on with. `sources` describe the loaders of the script."""
        if self._takers or self._has_resumed:
            return None
        for saved in self._offered:
            is_needed = saved.loads == "all" or not saved.sites or saved.source not in sources
            if saved.is_open and saved.num_batches and is_needed:
                return saved
        return None

    def has_continued(self, passes: Collection[LoaderPass]) -> bool:
        """Whether one of these belongs to an iterator that has gone on from a saved pass."""
        return any(taker.feed is current.feed for taker in self._takers.values() for current in passes)

    def end_resuming(self) -> None:
        """Only iterators that the script has not needed yet are still to come."""
        self._offered = [saved for saved in self.untaken if saved.is_open]
        for saved in self._offered:
            saved.loads = "nothing"
        self._takers, self._has_resumed = {}, True

    def end_epoch(self) -> None:
        self._offered = [saved for saved in self._offered if not saved.ends_with_epoch]


def _is_reached(target: Section, section: Section) -> bool:
    return (section[0], not section[1]) >= (target[0], not target[1])


def _may_move(saved: SavedPass, call: ScriptCall) -> bool:
    return (saved.drives and bool(call.headers)) or not saved.sites or not all(site.exists() for site in saved.sites)
