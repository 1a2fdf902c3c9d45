"""The times of this rank's passes, and how long the rank waited for others in a step."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence

from hpctrain.comm.trace_json import Trace
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.schedules.instructions import (
    Backward,
    BackwardInput,
    BackwardWeight,
    Data,
    Exchange,
    Forward,
    Instruction,
    Pass,
    Receive,
    Reduce,
    Send,
)

_KEPT_STEPS = 15  # enough to select a typical one
_KEPT_WAITS = 10_000  # number of steps for the mean; long runs have many more

_PASSES = (Forward, Backward, BackwardInput, BackwardWeight)  # isinstance is much faster with a tuple than with a union
_WORDS = {
    Forward: "forward",
    Backward: "backward",
    BackwardInput: "input gradient",
    BackwardWeight: "weight gradient",
    Send: "send",
    Receive: "receive",
}


TimedPass = tuple[Pass, float, float]
"""A pass with its start and end, in seconds of this rank's `time.perf_counter`."""


class PassLog:
    """Times the instructions of each step.

    Attributes:
        newest: the passes of the newest steps.
        waits: for each of the newest steps, the seconds from its first instruction until ranks have agreed on the loss,
            and the part of it in which this rank waited for messages of others or for their end.
    """

    def __init__(self, traffic: TrafficCounter, trace: Trace | None) -> None:
        """`traffic` counts the seconds of communication; every instruction is also added to `trace`, if there is
        one.
        """
        self._traffic = traffic
        self._trace = trace
        self.newest: deque[Sequence[TimedPass]] = deque(maxlen=_KEPT_STEPS)
        self.waits: deque[tuple[float, float]] = deque(maxlen=_KEPT_WAITS)
        self._begin = self._end = self._waited = 0.0

    def timed(self, schedule: Iterable[Instruction]) -> Iterator[Instruction]:
        """The instructions of a step; each must be executed before the next one is requested."""
        passes: list[TimedPass] = []
        self.newest.append(passes)
        self._waited = 0.0
        self._begin = end = time.perf_counter()
        communicated = self._traffic.seconds
        for instruction in schedule:
            yield instruction
            begin, end = end, time.perf_counter()
            before, communicated = communicated, self._traffic.seconds
            if isinstance(instruction, _PASSES):
                waited = communicated - before  # waiting for its inputs, which comes first
                self._waited += waited
                self._add_to_trace("waiting", begin, waited)
                begin += waited
                passes.append((instruction, begin, end))
            if self._trace is not None:
                self._add_to_trace(_name(instruction), begin, end - begin)
        self._end = end

    def end_step(self) -> None:
        """Called when ranks have agreed on the loss."""
        now = time.perf_counter()
        self._add_to_trace("waiting", self._end, now - self._end)
        self.waits.append((now - self._begin, self._waited + now - self._end))

    def typical_step(self) -> int:
        """The position in `newest` of a step with a typical duration."""
        seconds = [step[-1][2] - step[0][1] for step in self.newest]
        return sorted(range(len(seconds)), key=seconds.__getitem__)[len(seconds) // 2]

    def _add_to_trace(self, name: str, begin: float, seconds: float) -> None:
        if self._trace is not None and seconds:
            self._trace.add(name, begin, seconds, "passes")


def _name(instruction: Instruction) -> str:
    """E.g. "forward 3 of chunk 1", "send gradient 2 of chunk 0": the micro-batch first, because viewers cut names."""
    if isinstance(instruction, Exchange):
        return f"exchange with stage {instruction.peer}"
    if isinstance(instruction, Reduce):
        return f"reduce chunk {instruction.chunk}"
    its: Pass | Data = instruction if isinstance(instruction, Pass) else instruction.data
    data = "" if isinstance(instruction, Pass) else f"{type(its).__name__.lower()} "
    return f"{_WORDS[type(instruction)]} {data}{its.micro_batch} of chunk {its.chunk}"
