"""`ReadAhead`: finds how many batches a script has read that no step has used yet.

A prefetcher fills its queue before the loop, or when it is first asked for a batch. From then on it reads as many as
the loop uses. A resumed script fills the queue again, so the checkpoint has to go back by that many.

That number is at most 64, and is inferred from the first steps of an iterator.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import groupby

from hpctrain.run.following.script_stack import ScriptCall, ScriptLine
from hpctrain.run.following.source_loops import SourceLoop

MOST_AHEAD = 64
_MOST_READS = 4096
_STEPS_TO_WATCH = 4


class ReadAhead:
    """Watches the first reads of an iterator.

    Attributes:
        before_loop: the number of batches that the script read before its loop.
        after_step: the number of those that the loop replaces only after `run.step`.
        in_iterator: the number that an iterator between loader and loop holds back.
        is_known: False if the next steps must show those numbers.
        is_irregular: whether the script may as well have dropped these batches.
        count: the batches that a step leaves for later ones.
        is_watching: whether it still needs `add_read` and `add_step`.
    """

    def __init__(self) -> None:
        self.before_loop = self.after_step = self.in_iterator = self.count = 0
        self.is_known = self.is_watching = True
        self.is_irregular = False
        self._reads: list[tuple[ScriptCall, int]] = []
        self._num_steps = 0

    def add_read(self, call: ScriptCall, clock: int) -> None:
        """The `clock` advances with each step, and each mean or sum over a batch."""
        if len(self._reads) < _MOST_READS:
            self._reads.append((call, clock))

    def stop_watching(self) -> None:
        self.is_watching = False
        self._reads = []
        self.is_known = True

    def add_step(self, step: ScriptCall, loops: Collection[SourceLoop]) -> None:
        """A step was made in these loops."""
        self._num_steps += 1
        inside = [(call, clock) for call, clock in self._reads if {*call.around, *call.headers} & {*loops}]

        # Reads before the loop fill a queue. The second step shows whether the loop refills it after `run.step`.
        if self._num_steps == 1 and loops:
            self.before_loop = len(self._reads) - len(inside)
        if self._num_steps == 2:
            self.after_step = min(sum(call.comes_after(step) for call, _ in inside), self.before_loop)
            self.is_known = True

        # An iterator that holds batches back reads more for its first item than for later ones.
        if inside:
            self._compare_requests(inside, loops)

        if self._num_steps == 1 and self.before_loop and step.goes_on_in(loops):
            self.is_known = False
        self.count = self.before_loop - self.after_step + self.in_iterator
        if self._num_steps >= _STEPS_TO_WATCH or (inside and self.is_known and not self.in_iterator):
            self.stop_watching()

    def _compare_requests(self, reads: list[tuple[ScriptCall, int]], loops: Collection[SourceLoop]) -> None:
        first_call = reads[0][0]
        consumer = _consumer(first_call, loops)
        requests = groupby((_consumer(call, loops)[-1].site, clock) for call, clock in reads)
        first, *later = (len([*group]) for (site, _), group in requests if site == consumer[-1].site)
        header = consumer[-1].header_of
        has_queue = not all(line.passes_on for line in first_call.lines[len(consumer) :])
        has_queue = has_queue or bool(header and header.calls("pairwise"))
        if first == 1 or not (has_queue or header in loops):
            return
        self.is_known = bool(later)
        surplus = max(first - later[0], 0) if later else 0
        self.is_irregular = bool(surplus) and (not has_queue or max(later) > later[0])
        self.in_iterator = 0 if self.is_irregular else surplus


def _consumer(call: ScriptCall, loops: Collection[SourceLoop]) -> tuple[ScriptLine, ...]:
    """The lines up to the one that asks an iterator for a batch."""
    last = max(number for number, line in enumerate(call.lines) if {*line.around, line.header_of} & {*loops})
    if call.lines[last].header_of not in loops:
        while last + 1 < len(call.lines) and not call.lines[last + 1].is_in_iterator:
            last += 1
    return call.lines[: last + 1]
