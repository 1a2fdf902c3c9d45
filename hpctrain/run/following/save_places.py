"""`SavePlaces`: lets a save wait for a place from which the script resumes exactly, and warns if there is none."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Literal, NamedTuple

from hpctrain.base.notes import warning
from hpctrain.run.following.loader_passes import LoaderPasses
from hpctrain.run.following.passes import Feed, LoaderPass, UsedBatches
from hpctrain.run.following.read_ahead import MOST_AHEAD
from hpctrain.run.following.script_stack import ScriptCall, ScriptStack
from hpctrain.run.following.source_loops import SourceLoop
from hpctrain.run.position import LoopPosition
from hpctrain.run.run_state import RunState

STOP_PATIENCE = 10.0
"""In seconds. Slurm kills a job 30 seconds after SIGTERM, and the save needs its time too."""

SAVE_PATIENCE = 600.0

SKIPS_REST = "the checkpoint lacks the code after run.step(), which changes tracked objects or draws random numbers"

Place = Literal["step", "batch", "epoch"]
"""What has just ended."""


class _Obstacle(NamedTuple):
    reason: str
    until: str = ""  # empty if waiting does not help
    is_doubt: bool = False  # the next steps will probably show that all is well


class SavePlaces:
    """Rank 0 decides, because ranks may come by different lines.

    Attributes:
        flaw: why the script would not resume exactly from the place that was last allowed; else empty.
        is_waiting: whether a save has been put off.
        rest_changes_state: whether the code after a step has been seen to change what checkpoints hold.
    """

    def __init__(
        self,
        run: RunState,
        position: LoopPosition,
        passes: LoaderPasses,
        stack: ScriptStack,
        note: Callable[[str], None],
    ) -> None:
        self._run = run
        self._position = position
        self._passes = passes
        self._stack = stack
        self._note = note
        self.flaw = ""
        self.is_waiting = self.rest_changes_state = False
        self._deadline = self._step_seconds = 0.0
        self._warned: set[str] = set()
        self._repeated: tuple[int, SourceLoop] | None = None  # a loop outside of all epochs, and its phase
        self._num_rounds: Counter[SourceLoop] = Counter()  # of each loop over a loader, if they had a step
        self._steps_in_round: Counter[SourceLoop] = Counter()  # so far, with the current batch
        self._round_sizes: defaultdict[SourceLoop, set[int]] = defaultdict(set)  # the steps of earlier rounds
        self._num_with_new_batch = 0  # steps of this section in a loop that calls `next` itself
        self._repeating_steps: set[ScriptCall] = set()  # the calls of its other steps
        self._allowed: tuple[Place, int] | None = None  # the last save, with its step

    def after_step(self, seconds: float, used: Mapping[LoaderPass, UsedBatches], *, is_first_of_section: bool) -> None:
        """Learn from a step, before the run counts it."""
        self._step_seconds = 0.0 if is_first_of_section else seconds  # the first includes starting workers
        if is_first_of_section:
            self._num_with_new_batch = 0
        with_new_batch = [loader_pass.feed for loader_pass, batches in used.items() if batches.num_batches]
        if loops := self._loops_over_loaders():
            self._count_rounds(loops, with_new_batch)
        elif with_new_batch:
            self._num_with_new_batch += 1
        elif used:
            self._repeating_steps.add(self._stack.call())
        if is_first_of_section and not (self._position.is_inside or self._position.steps_loop or self._repeated):
            around = self._stack.call().around
            if around and around[-1].begins_again and not self._driven() & {*around}:
                self._repeated = (self._position.phase, around[-1])

    def _count_rounds(self, loops: set[SourceLoop], with_new_batch: list[Feed]) -> None:
        for loop in loops:
            if [feed for feed in with_new_batch if loop in feed.headers]:
                self._num_rounds[loop] += 1
                if loop in self._steps_in_round:
                    self._round_sizes[loop].add(self._steps_in_round[loop])
                self._steps_in_round[loop] = 1
                continue
            self._steps_in_round[loop] = max(self._steps_in_round[loop], 1) + 1
            if self._allowed == ("step", self._run.num_steps):
                self._run.wants_checkpoint = True  # the last one lies between two steps with one batch

    def allow(self, place: Place, patience: float) -> bool:
        """Whether to save here, if the save can wait for this many seconds in all. All ranks."""
        self.is_waiting, self.flaw = self._run.session.world.ranks.once(lambda: self._decide(place, patience))
        if not self.is_waiting:
            self._allowed = (place, self._run.num_steps)
        return not self.is_waiting

    def may_step_again(self) -> bool:
        """Whether the script calls more after this step, before its loop asks for the next batch. All ranks."""
        return self._run.session.world.ranks.once(lambda: self._stack.call().goes_on_in(self._loops_over_loaders()))

    def has_rest(self) -> bool:
        """Whether any code follows this step in a round whose end the run will see. All ranks."""
        return self._run.session.world.ranks.once(self._has_rest)

    def last_place(self) -> tuple[set[SourceLoop], bool]:
        """The loops of the run that were around it, and whether their round had ended. Call it there."""
        if self._allowed and self._allowed[0] == "epoch":
            return self._position.epoch_loops, True
        return self._loops_over_loaders() | self._position.step_loops, not self._has_rest()

    def _has_rest(self) -> bool:
        return self._stack.call().has_rest_in(self._loops_over_loaders() | self._position.step_loops)

    def is_round_over(self) -> bool:
        """Whether it is the loop around the steps that asks for a batch. All ranks."""
        return self._run.session.world.ranks.once(self._is_in_header)

    def _decide(self, place: Place, patience: float) -> tuple[bool, str]:
        """Returns `is_waiting` and `flaw`."""
        now = time.monotonic()
        self._deadline = min(self._deadline, now + patience) if self.is_waiting else now + patience
        if place == "batch" and patience and not self._is_between_rounds():
            return True, ""
        obstacles = [*self._of_loops(place), *self._of_iterators(place)]
        if not obstacles and place == "step" and self.rest_changes_state and self._has_rest():
            # A stop cannot wait for that code, and saves again after it. If `break` ends the round, a save waits once.
            may_wait = patience == SAVE_PATIENCE and not self.is_waiting
            return may_wait, "" if may_wait else SKIPS_REST
        if not obstacles:
            return False, ""

        # Wait if that helps, and there is time for another step.
        passing = [obstacle for obstacle in obstacles if obstacle.until]
        if passing and now + self._step_seconds < self._deadline:
            if not passing[0].is_doubt:
                self._note(
                    f"saves wait for {passing[0].until}, but at most {SAVE_PATIENCE / 60:.0f} minutes, or "
                    f"{STOP_PATIENCE:.0f} seconds after a stop request, because {passing[0].reason}"
                )
            return True, ""

        # Otherwise save, with a warning.
        obstacle = min(obstacles, key=lambda obstacle: obstacle.is_doubt)
        if obstacle.reason not in self._warned and (patience or not obstacle.is_doubt):
            self._warned.add(obstacle.reason)
            self._run.warn(
                warning(
                    "resume-not-exact",
                    f"the run cannot be resumed exactly from step {self._run.num_steps}, because {obstacle.reason}",
                )
            )
        return False, obstacle.reason

    @property
    def _end_of_epoch(self) -> str:
        return "the end of the epoch" if self._position.is_inside else ""

    def _driven(self) -> set[SourceLoop]:
        return {loop for loader_pass in self._passes.stepped for loop in loader_pass.feed.headers}

    def _loops_over_loaders(self) -> set[SourceLoop]:
        """Those around the last step. Where `run.steps` is in the header too, it gives the position."""
        return (self._driven() & self._passes.step_loops) - self._position.step_loops

    def _is_in_header(self) -> bool:
        return bool(self._stack.call().headers & self._passes.step_loops)

    def _is_between_rounds(self) -> bool:
        has_next_batch = any(loader_pass.feed.num_read for loader_pass in self._passes.active)
        return not has_next_batch and self._is_in_header()

    # Obstacles

    def _of_loops(self, place: Place) -> Iterator[_Obstacle]:
        position = self._position
        if self._repeated and (self._repeated[0] < position.phase or position.steps_loop):
            yield _Obstacle(_begins_again(self._repeated[1]))
        if place == "epoch":
            return

        # The loops around this place, outermost first. Those of an iterator that is asked for a batch do not count.
        call = self._stack.call()
        loops = [loop for line in call.lines for loop in (*line.around, line.header_of) if loop]
        of_run = self._loops_over_loaders() | position.step_loops
        if place == "step":
            loops = [*call.around]
        elif headers := call.headers & of_run:
            loops = loops[: max(map(loops.index, headers)) + 1]
        if not loops:
            return

        innermost = loops[-1]
        if not self._passes.stepped and innermost.prepared_variable:
            yield _Obstacle(
                f"the loop at {innermost} gets {innermost.prepared_variable} from the step before: compute it at the "
                "top of each step, or keep it in a tracked dict"
            )

        is_changed_later = any(innermost in line.around and innermost.end_of_changes > line.end for line in call.lines)
        if is_changed_later and of_run.isdisjoint(loops):
            yield _Obstacle(
                f"the loop at {innermost} changes a tracked object after run.step(): call that last", self._end_of_epoch
            )

        # A resumed script gets its position from the outermost loop that has its items from the run.
        driver = next((loop for loop in loops if loop in of_run), None)
        if driver in position.step_loops:
            if self._run.num_steps != position.step + 1:
                yield _Obstacle(f"the loop over run.steps() at {driver} does not make one step in each round")
        elif driver:
            has_inner_loop = any(loop is not driver for loop in loops[loops.index(driver) :])
            yield from self._of_loop_over_loader(driver, call, place, has_inner_loop=has_inner_loop)
        elif innermost in position.epoch_loops:
            yield _Obstacle("the epoch would begin again", self._end_of_epoch, is_doubt=True)
        elif not position.steps_loop and innermost.begins_again:
            yield _Obstacle(_begins_again(innermost), self._end_of_epoch)
        elif self._passes.stepped:
            yield from self._of_loop_with_next(innermost, call)

    def _of_loop_over_loader(
        self, loop: SourceLoop, call: ScriptCall, place: Place, *, has_inner_loop: bool
    ) -> Iterator[_Obstacle]:
        stepped = [loader_pass for loader_pass in self._passes.stepped if loop in loader_pass.feed.headers]
        makers = {loader_pass.call.innermost.callee for loader_pass in stepped}
        sizes = self._round_sizes[loop]
        most_steps = max([self._steps_in_round[loop], *sizes])
        if loop.counts_its_items(makers, has_uneven_rounds=any(size < most_steps for size in sizes)):
            yield _Obstacle(
                f"the loop at {loop} would count its batches from 0 again: use loader.index or run.num_steps",
                self._end_of_epoch,
            )
        several_steps = f"the loop at {loop} may make several steps with a batch"
        if has_inner_loop or (place == "step" and most_steps > 1):
            yield _Obstacle(several_steps, "its next batch")
        elif place == "step" and self._num_rounds[loop] < 2 and call.goes_on_in([loop]):
            yield _Obstacle(several_steps, "its next batch", is_doubt=True)  # no round has been counted to its end

    def _of_loop_with_next(self, loop: SourceLoop, call: ScriptCall) -> Iterator[_Obstacle]:
        """A resumed script begins a round with a new batch, so the steps with the last one must all be made."""
        several_steps = f"the loop at {loop} may make several steps with a batch"
        if any(loop in step.around and step.comes_after(call) for step in self._repeating_steps):
            yield _Obstacle(several_steps, "the last of them")
        elif self._num_with_new_batch < 2 and call.goes_on_in([loop]):
            yield _Obstacle(several_steps, "the next step", is_doubt=True)  # no round has been counted to its end

    def _of_iterators(self, place: Place) -> Iterator[_Obstacle]:
        position, active = self._position, self._passes.active
        for loader_pass in active:
            feed, ahead = loader_pass.feed, loader_pass.feed.ahead
            until = self._end_of_epoch if place != "epoch" and feed.section[1] else ""
            if feed.is_in_thread:
                yield _Obstacle("a thread reads ahead from a loader: give the loader num_workers instead", until)
            elif ahead.is_irregular or ahead.count > MOST_AHEAD:
                yield _Obstacle(
                    f"it is not clear which batches the loop holds back: read up to {MOST_AHEAD} ahead in an iterator "
                    "that drops none",
                    until,
                )
            elif not (ahead.is_known and loader_pass.is_open):
                yield _Obstacle("the loop may hold batches that it has read ahead", "the next step", is_doubt=True)
            elif ahead.in_iterator:
                self._note(f"the loop is {ahead.count} behind its loader: a resumed run reads those batches again")
            if place == "epoch" and feed.ends_with_epoch is None and feed.epoch == (position.phase, position.epoch - 1):
                yield _Obstacle("the next epoch may replace an open iterator", "the next step", is_doubt=True)

        # A resumed script tells the passes of loaders without a name apart by their data and their caller.
        unnamed = Counter((one.source, one.feed.caller) for one in active if not (one.loader or one.feed.drives))
        if max(unnamed.values(), default=0) > 1:
            yield _Obstacle("two loaders of equal size could be confused: create them before the loop")


def _begins_again(loop: SourceLoop) -> str:
    return f"the loop at {loop} would begin again: iterate over run.steps() or a run.loader() there"
