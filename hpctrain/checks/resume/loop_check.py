"""`LoopCheck`: shows the `ResumeCheck` the variables, places and batches of a script's own loop."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from types import FrameType
from typing import Any

from hpctrain.base.own_modules import is_of_script
from hpctrain.checks.resume.later_reads import GRADIENTS, LaterReads, count_assignments, variable_name
from hpctrain.checks.resume.replaced_objects import ReplacedObjects
from hpctrain.checks.resume.resume_check import LoopVariables, ResumeCheck, harmless
from hpctrain.checks.resume.scratch_arrays import ScratchArrays
from hpctrain.run.following.fingerprints import Fingerprints, is_fed_by_run, weights_in
from hpctrain.run.following.passes import LoaderPass, SavedPass
from hpctrain.run.following.script_stack import variables_of
from hpctrain.run.following.source_loops import SourceLoop
from hpctrain.run.loading.batch_source import IndexedSource
from hpctrain.run.script_loop import ScriptLoop
from hpctrain.run.service import LoopService

_TRACK = "Give run.track() each object with state, and a dict for numbers; its state_dict() must hold all that changes"
_ACCUMULATED = "Checkpoints hold no gradients: call run.step() only after optimizer.step(), also at the end of an epoch"
_REPEATED = "The code between finished loops has changed it again: iterate over run.epochs() or run.steps()"
_NEW_ITERATOR = "A new iterator has got the position of the last loop's: iterate over run.steps() in that loop"


class LoopCheck(LoopService):
    """Any rank may call its methods."""

    def __init__(self, loop: ScriptLoop) -> None:
        self._loop = loop
        self._run = loop.run
        self._stack = loop.stack
        self.check = ResumeCheck(loop.run, _TRACK, can_track=True)
        loop.run.services.insert(0, self.check)  # a rehearsal records its verdict
        self._reads: dict[Any, LaterReads] = {}  # by place
        self._has_rounds = True
        self._has_stepped = self._has_arrived = self._has_skipped = False
        self._as_loaded: dict[str, int] = {}  # of the tracked objects
        self._repeated: set[str] = set()  # those that have changed again on the way to the checkpoint
        self._replaced = ReplacedObjects()

    @harmless
    def on_track(self, objects: Mapping[str, Any]) -> None:
        """See `LoopService`."""
        self._replaced.on_track(objects, self._named_values(self._stack.frames()))

    @harmless
    def on_loop(self, *, is_baseline: bool = True, has_rounds: bool = True) -> None:
        """See `LoopService`."""
        if not self._has_stepped:
            self._replaced.add_places(self._run.tracked.objects, self._named_values(self._stack.frames()))
        is_pending = self._loop.arrival.is_pending
        self._look(is_pending=is_pending, is_baseline=is_baseline, has_rounds=has_rounds)
        if self.check.saved and not is_pending:
            self._as_loaded = self._of_tracked()

    def _look(self, *, is_pending: bool, is_baseline: bool, has_rounds: bool) -> None:
        if self._has_stepped:
            return
        self.check.begin(self._variables, is_baseline=is_baseline and not self._has_arrived)
        if self.check.saved and not (is_pending or self._has_arrived):
            self._has_arrived = not {*self.check.saved["loops"]}.isdisjoint(_headers(self._stack.call().headers))
            self._has_rounds = has_rounds
            self.check.arrive(is_same_place=self._has_arrived and self.check.saved["is_between_rounds"])
            self._has_rounds = True

    @harmless
    def on_pass(self, saved: SavedPass | None) -> None:
        """Once all is loaded, nothing undoes the code between skipped loops."""
        if saved and saved.has_steps and self._as_loaded and not self._has_stepped:
            if self._has_skipped:
                present = self._of_tracked()
                self._repeated = {path.split(" ")[0] for path, _ in self._as_loaded.items() - present.items()}
            self._has_skipped |= saved.drives and not saved.is_open
        self._look(is_pending=False, is_baseline=not self._loop.position.is_inside, has_rounds=True)

    def _of_tracked(self) -> dict[str, int]:
        return Fingerprints(self._run.tracked.objects).digests

    @harmless
    def on_save_place(self, loops: Collection[SourceLoop], *, is_between_rounds: bool) -> None:
        """See `LoopService`."""
        variables = self._named_values(self._stack.frames())
        self.check.replacements += self._replaced.findings(self._run.tracked.objects, variables)
        self.check.record(
            loops=_headers(loops),
            is_between_rounds=is_between_rounds,
            has_gradients=self._has_gradients(),
            iterators=[] if loops else self._iterators(),
        )

    def on_meeting(self) -> None:
        """See `LoopService`."""
        self._run.services.set_active(self.before_vote, True)

    def before_vote(self, read: Sequence[LoaderPass]) -> None:
        """Only the first step after the start or after a save is compared."""
        self._run.services.set_active(self.before_vote, False)
        self._show_step(read)

    @harmless
    def _show_step(self, read: Sequence[LoaderPass]) -> None:
        self.check.is_edited = self._loop.arrival.has_new_values
        self._has_stepped = True
        for loader_pass in read:
            if loader_pass.batch:
                self.check.add_batch(loader_pass.batch.data)
        if saved := self.check.saved:
            if saved["has_gradients"]:
                self.check.add_difference("the accumulated gradients", _ACCUMULATED)
            for name in sorted(self._repeated):
                self.check.add_difference(name, _REPEATED, may_be_edit=True)
            has_continued = self._loop.passes.pending.has_continued(read)
            if has_continued and saved["iterators"] and {*saved["iterators"]}.isdisjoint(self._iterators()):
                self.check.add_difference("the position in the data", _NEW_ITERATOR)

    def _later_reads(self, frames: Sequence[FrameType]) -> LaterReads:
        place = (self._has_rounds, *((frame.f_code, frame.f_lasti) for frame in frames))
        if place not in self._reads:
            self._reads[place] = LaterReads(frames, has_rounds=self._has_rounds)
        return self._reads[place]

    def _named_values(self, frames: Sequence[FrameType]) -> dict[str, Any]:
        """The variables of the running functions, and the globals that they see."""
        values: dict[str, Any] = {}
        for frame in reversed(frames):
            values |= frame.f_globals
            values |= {variable_name(frame.f_code, name): value for name, value in variables_of(frame).items()}
        return values

    def _variables(self) -> LoopVariables:
        frames = self._stack.frames()
        reads = self._later_reads(frames)
        values: dict[str, Any] = {}
        for namespace in reversed(reads.namespaces.values()):
            values |= namespace
        for frame in frames:
            values |= {variable_name(frame.f_code, name): value for name, value in variables_of(frame).items()}
        unread = {*values.keys() - reads.live, *reads.dead_attributes}

        # What a checkpoint restores. The `state_dict()` of a model or of the script's own class may lack something.
        restored: list[Any] = []
        for name, thing in self._run.tracked.objects.items():
            restored += [*weights_in(thing), *self._run.tracked.optimizers_of(name)]
            if not (is_of_script(type(thing).__module__) or hasattr(type(thing), "named_modules")):
                restored.append(thing)
        for number, (source, dataset, _) in enumerate(self._loop.sources):
            restored += [getattr(source, "sampler", None), getattr(source, "batch_sampler", None)]
            if isinstance(source, IndexedSource) or hasattr(source, "sampler"):
                values[f"<loader>:dataset{number or ''}"] = dataset
            else:
                restored.append(dataset)
        modules = [str(namespace.get("__name__")) for namespace in reads.namespaces.values()]
        restored_ids = {id(thing) for thing in restored if thing is not None}
        return LoopVariables(values, modules, unread, restored_ids, is_scratch=ScratchArrays(frames).is_scratch)

    def _has_gradients(self) -> bool:
        """Whether the next update would use those of an earlier backward pass."""
        if self._run.privacy or not any(model.has_unused_gradients for model in self._loop.models.synchronizers()):
            return False
        weights = [weight for model in self._run.tracked.models for weight in weights_in(model.module)]
        plain = [weight for weight in weights if type(weight).__name__ == "Parameter"]
        is_cleared = bool(plain) and all(weight.grad is None for weight in plain)
        return not is_cleared and GRADIENTS in self._later_reads(self._stack.frames()).live

    def _iterators(self) -> list[str]:
        """Those over loaders that the script will read again, each with the number of the line that has made it."""
        frames = self._stack.frames()
        live = self._later_reads(frames).live
        iterators = []
        for frame in frames:
            for name, value in variables_of(frame).items():
                variable = variable_name(frame.f_code, name)
                if variable in live and type(value).__name__ != "RunLoader" and is_fed_by_run(value):
                    iterators.append(f"{variable} {count_assignments(frame, variable)}")
        return iterators


def _headers(loops: Iterable[SourceLoop]) -> list[int]:
    return sorted(loop.checksum for loop in loops)
