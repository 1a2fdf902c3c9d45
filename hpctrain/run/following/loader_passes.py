"""`LoaderPasses`: the passes over loaders that a resumed script will come by again.

There, one that was open goes on at its first unused batch. One that was finished yields nothing if it had steps, and is
repeated if it had none, as an evaluation.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Mapping
from typing import Any

from hpctrain.run.following.batch_window import BatchWindow
from hpctrain.run.following.passes import Feed, LoaderPass, SavedPass, UsedBatches
from hpctrain.run.following.pending_passes import PendingPasses
from hpctrain.run.following.script_stack import ScriptCall, ScriptStack
from hpctrain.run.following.source_loops import SourceLoop
from hpctrain.run.loading.batch_source import LoadedBatch
from hpctrain.run.position import LoopPosition


class LoaderPasses:
    """It never communicates, because a rank may evaluate alone.

    Attributes:
        active: the passes that are open, or whose last batches still wait for their steps.
        stepped: those that were active in the last step.
        step_loops: the loops around the steps whose earlier rounds a resumed script leaves out, other than epochs.
        num_uses: the means, sums and the like that the script has computed.
        clock: the number of those and of the steps.
        has_stepped: whether this start has made a step in this epoch, or since the last loop over epochs.
    """

    def __init__(self, position: LoopPosition, stack: ScriptStack) -> None:
        self._position = position
        self._stack = stack
        self.active: list[LoaderPass] = []
        self.stepped: list[LoaderPass] = []
        self.num_uses = self._uses_at_step = self.clock = 0
        self.has_stepped = False
        self._passes: list[LoaderPass] = []
        self._new: list[LoaderPass] = []  # since the last step
        self._just_ended: list[LoaderPass] = []
        self.step_loops: set[SourceLoop] = set()
        self._loaders: dict[str, list[str]] = {}  # their names, by description
        self._num_loaders: Counter[str] = Counter()
        self.pending = PendingPasses()
        self._ends_with_epoch: dict[int, bool] = {}  # what earlier epochs have shown, by `Feed.caller`

    @property
    def open_passes(self) -> list[LoaderPass]:
        """Those that have yielded a batch in this start. The ones that drive a loop come first."""
        return sorted((one for one in self.active if one.batch), key=lambda one: not one.feed.drives)

    @property
    def num_finished(self) -> int:
        """The loops over loaders that have made steps in this section, and ended before the newest pass."""
        section = self._position.section
        return sum(one.feed.drives and not one.is_open and one.feed.section == section for one in self._passes[:-1])

    def is_in_pass(self) -> bool:
        """Whether the script is in a loop over a loader, or in one that makes steps."""
        around = {*self._stack.call().around}
        return bool(around & self.step_loops) or any(one.feed.headers & around for one in self.active)

    # Checkpoints

    def saved(self) -> list[SavedPass]:
        """What a checkpoint at this place holds."""
        self._forget_inner_passes()

        # Each pass goes back to the first batch that a resumed script must read again.
        entries = {}
        for loader_pass in self._passes:
            feed = loader_pass.feed
            is_of_earlier_epoch = feed.epoch != self._position.phase_and_epoch and feed.section[1]
            if loader_pass not in self.active:
                if loader_pass.steps_loop in (0, self._position.steps_loop):
                    entries[loader_pass] = loader_pass.saved(0)
            elif not is_of_earlier_epoch:
                entries[loader_pass] = loader_pass.saved(feed.num_unused)
            elif not feed.ends_with_epoch:
                entries[loader_pass] = loader_pass.saved(feed.ahead.in_iterator)

        # The pass that drives the loop is the place where a resumed script loads its state again.
        if self.has_stepped and not self._position.steps_loop:
            for loader_pass in self.open_passes:
                if loader_pass in entries and loader_pass.feed.drives:
                    entries[loader_pass].loads = "all"
                    break
                if loader_pass in entries and loader_pass.feed.is_shared:
                    entries[loader_pass].loads = "generators"
        return [*entries.values(), *self.pending.untaken]

    def state_dict(self) -> dict[str, Any]:
        return {"passes": [saved.state_dict() for saved in self.saved()], "ends_with_epoch": self._ends_with_epoch}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.pending = PendingPasses(state["passes"], (state["phase"], state["is_inside"]))
        self._ends_with_epoch = dict(state.get("ends_with_epoch", {}))

    def missing(self) -> tuple[str, str] | None:
        """If training goes on without the data that it had: the descriptions of those, and of the present ones."""
        if saved := self.pending.missing(self._loaders):
            return saved.source, self._passes[-1].source if self._passes else "no loader of the run"
        return None

    # Loaders and their passes

    def name_loader(self, source: str) -> str:
        """A name for a new loader, which it gets again in a resumed script."""
        names, position = self._loaders.setdefault(source, []), self._position
        is_in_iterator = self._stack.call().innermost.is_in_iterator
        if position.steps_loop or self.is_in_pass() or is_in_iterator or self._stack.rounds():
            return ""
        self._num_loaders[source] += 1
        name = f"{'in' if position.is_inside else 'after'} {position.phase}: {self._num_loaders[source]}"
        if name not in names:
            names.append(name)
        return name

    def begin(
        self, source: str, loader: str, length: int | None, call: ScriptCall
    ) -> tuple[LoaderPass, SavedPass | None]:
        """The pass of this `call` of `iter()`, at its first batch; and what the checkpoint has of it."""
        first_read = self._stack.call()
        has_queue = any(line.is_in_iterator and not line.passes_on for line in first_read.lines)
        has_queue = has_queue or (first_read.innermost.is_in_method and not first_read.innermost.header_of)
        feed = Feed(
            self._position.section, first_read.checksum, BatchWindow(has_queue=has_queue), first_read.is_in_thread
        )
        current = LoaderPass(source, loader, 0, feed, call, self._stack.rounds(), length=length, began=self.clock)

        # It continues an endless iterator, or a pass of the checkpoint, or else it is new.
        saved = None
        if previous := self._predecessor(current):
            current.feed = feed = previous.feed
            self._just_ended.remove(previous)
            self._deactivate(previous)
        else:
            saved = self._take_saved(current)
        if saved is None:
            current.key = feed.next_keys.pop(0) if feed.next_keys else self._position.next_key(source)

        if call.innermost.site not in feed.sites:
            feed.sites.append(call.innermost.site)
        self._passes.append(current)
        self._new.append(current)
        if current.is_open:
            self.active.append(current)
        return current, saved

    def _predecessor(self, current: LoaderPass) -> LoaderPass | None:
        """The pass that has just ended, if an endless iterator goes on with the current one."""
        line = current.call.innermost
        is_endless = _is_retry() or any(one.is_in_iterator and one.around for one in current.call.lines)
        for previous in reversed(self._just_ended):
            before = previous.call.innermost
            is_in_loop = before.site != line.site or self.step_loops & {*current.call.around}
            is_renewed = before.callee == line.callee == "iter"
            if is_endless:
                goes_on = is_renewed or before.site == line.site
            else:
                goes_on = is_renewed and bool(is_in_loop) and not previous.feed.drives
            if goes_on and previous.is_over_same_loader(current):
                return previous
        return None

    def _take_saved(self, current: LoaderPass) -> SavedPass | None:
        others = {*self._loaders[current.source]} - {current.loader} if current.loader else set()
        call = current.call
        is_renewal = _is_retry() or (call.innermost.callee == "iter" and self._position.step_loops & {*call.around})
        saved = self.pending.find(current, others, needs_batch=bool(is_renewal))
        if saved and (earlier := self.pending.hand_over(saved, current)):
            self._passes = [one for one in self._passes if one.feed is not earlier.feed]
            self.active = [one for one in self.active if one.feed is not earlier.feed]
        return saved

    def add_batch(self, current: LoaderPass, batch: LoadedBatch) -> None:
        feed, epoch = current.feed, (self._position.phase, self._position.epoch)
        if feed.ahead.is_watching or not self.has_stepped:
            call = self._stack.call()
            feed.headers |= call.headers
            if feed.ahead.is_watching:
                feed.ahead.add_read(call, self.clock)
        if feed.epoch not in (None, epoch):
            feed.ends_with_epoch = self._ends_with_epoch[feed.caller] = False
        feed.epoch = epoch
        feed.window.add(batch, self.clock, self.num_uses)
        current.advance(batch)

    def end(self, current: LoaderPass, *, is_exhausted: bool) -> None:
        """It has no more batches, or the script has let go of it."""
        feed = current.feed
        current.is_open, current.batch, current.state = False, None, None
        for other in self.open_passes:
            if not other.feed.headers:
                other.feed.window.leave_out(current.began, self.clock, self.num_uses)

        if is_exhausted:
            feed.window.add(None, self.clock, self.num_uses)
            self._just_ended.append(current)
            if feed.ahead.count or not feed.ahead.is_known or (feed.ahead.is_watching and feed.window.has_queue):
                return  # it stays active, because its last batches may still wait for their steps
        else:
            feed.release()
            if feed.epoch != self._position.phase_and_epoch and self._position.is_inside:
                self._ends_with_epoch.setdefault(feed.caller, True)
                self._passes = [one for one in self._passes if one is not current]
            self.pending.take_back(current)
        self._deactivate(current)

    def _deactivate(self, current: LoaderPass) -> None:
        self.active = [one for one in self.active if one is not current]

    # Steps and epochs

    def read_since_step(self) -> list[LoaderPass]:
        """The active passes that the script's own thread has read from since the last step."""
        return [current for current in self.active if current.feed.num_read and not current.feed.is_in_thread]

    def end_step(self, step: int) -> dict[LoaderPass, UsedBatches]:
        """Returns the active passes with what the step has used of them."""
        if self._new or not self.has_stepped or [one for one in self.active if one.feed.ahead.is_watching]:
            self._find_step_loops()

        # Count the batches that the step has used.
        used = {}
        self.stepped = [*self.active]
        for loader_pass in self.stepped:
            feed = loader_pass.feed
            if not (loader_pass.is_open or loader_pass.has_steps or feed.drives):
                self._deactivate(loader_pass)  # an evaluation
                continue
            if feed.ahead.is_watching:
                feed.ahead.add_step(self._stack.call(), self.step_loops)
            if feed.num_read:
                loader_pass.last_step = step
            loader_pass.has_steps = True
            loader_pass.steps_loop = self._position.steps_loop
            used[loader_pass] = feed.end_step(self.num_uses - self._uses_at_step, is_open=loader_pass.is_open)
            if not (loader_pass.is_open or feed.num_left) and feed.ahead.is_known:
                self._deactivate(loader_pass)

        # Drop what neither later steps nor a resumed script will need.
        if self._new or self._just_ended:
            self._forget_inner_passes()
            for ended in self._just_ended:
                if all(ended.feed is not other.feed for other in self.active):
                    ended.feed.release()
            self._just_ended = []
        self.clock += 1
        self._uses_at_step = self.num_uses
        self.has_stepped = True
        return used

    def _find_step_loops(self) -> None:
        around = self._stack.call().around
        self.step_loops = {*around[-1:], *self._position.step_loops} - self._position.epoch_loops
        for one in self.active:
            driven = one.feed.headers & {*around}
            one.feed.drives = bool(driven)
            self.step_loops |= driven

    def _forget_inner_passes(self) -> None:
        for current in self._new:
            call = current.call
            current.is_inner = bool(self.step_loops & {*call.around})
            # In `for epoch in range(3): yield from loader`, finished passes take the place of finished rounds.
            is_counted = any(loop.begins_again for line in call.lines if line.is_in_iterator for loop in line.around)
            if current.has_steps and not is_counted and current in self._passes:
                self._passes = [one for one in self._passes if not self._is_replaced(one, current)]
        if self._new or self._just_ended:
            self._passes = [one for one in self._passes if one in self.active or _is_reached_on_resume(one)]
        self._new = []

    def _is_replaced(self, earlier: LoaderPass, current: LoaderPass) -> bool:
        if earlier is current or earlier in self.active or earlier.feed.section != current.feed.section:
            return False
        is_renewed = current.is_inner and earlier.has_steps and not earlier.feed.drives
        return earlier.feed is current.feed or bool(is_renewed and earlier.is_over_same_loader(current))

    def begin_section(self) -> None:
        """An epoch begins, or the code after the last."""
        self._forget_inner_passes()
        self.active = [one for one in self.active if one.is_open]
        self._passes = [one for one in self._passes if one.is_open or not one.feed.section[1]]
        self._just_ended = []
        self._num_loaders.clear()
        self.step_loops = set()
        self.has_stepped = False

    def end_epoch(self) -> None:
        """Iterators that are still open may go on in the next one, or be replaced."""
        self.begin_section()
        self.pending.end_epoch()
        for loader_pass in self.active:
            if not loader_pass.has_steps:
                loader_pass.feed.ahead.stop_watching()
            loader_pass.feed.ends_with_epoch = self._is_of_one_epoch(loader_pass)

    def _is_of_one_epoch(self, loader_pass: LoaderPass) -> bool | None:
        """None if only the next epoch can show it."""
        feed, line = loader_pass.feed, loader_pass.call.innermost
        if not feed.section[1]:
            return False  # it began outside of the epochs

        # What earlier epochs have shown goes before the source.
        if feed.caller in self._ends_with_epoch:
            return self._ends_with_epoch[feed.caller]
        if feed.ends_with_epoch is not None:
            return feed.ends_with_epoch

        epoch_loops = self._position.epoch_loops
        is_made_directly = line.callee in ("iter", "cycle") and not line.is_in_iterator
        if is_made_directly and len(feed.sites) == 1 and not loader_pass.is_inner:
            return bool(epoch_loops & {*loader_pass.call.around})
        if any(loop.may_create_iterators for loop in epoch_loops):
            return None
        return False


def _is_retry() -> bool:
    return isinstance(sys.exception(), StopIteration)


def _is_reached_on_resume(finished: LoaderPass) -> bool:
    """An inner one may be the first of `chain(first, second)`."""
    return not finished.is_inner or (finished.has_steps and not finished.feed.drives)
