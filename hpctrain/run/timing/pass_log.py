"""The times of this rank's passes, and how long the rank waited for others in a step."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence

from hpctrain.comm.trace_json import Trace
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.layout.schedules.instructions import (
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
from hpctrain.run.timing.gpu_clock import GpuClock, Moment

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
        gpu_clock: if set, the times are those of the GPU.
    """

    def __init__(self, traffic: TrafficCounter, trace: Trace | None) -> None:
        """`traffic` counts the seconds of communication; every instruction is also added to `trace`, if there is
        one.
        """
        self._traffic = traffic
        self._trace, self.has_trace = trace, trace is not None
        self.newest: deque[Sequence[TimedPass]] = deque(maxlen=_KEPT_STEPS)
        self.waits: deque[tuple[float, float]] = deque(maxlen=_KEPT_WAITS)
        self.gpu_clock: GpuClock | None = None
        self._begin = self._now()
        self._ends: list[tuple[Instruction, Moment]] = []

    def _now(self) -> Moment:
        return self.gpu_clock.mark() if self.gpu_clock else Moment(time.perf_counter(), self._traffic.seconds)

    def timed(self, schedule: Iterable[Instruction]) -> Iterator[Instruction]:
        """The instructions of a step; each must be executed before the next one is requested."""
        self._begin, self._ends = self._now(), []
        for instruction in schedule:
            yield instruction
            self._ends.append((instruction, self._now()))

    def end_step(self) -> None:
        """Called when ranks have agreed on the loss, so a GPU has completed the passes."""
        if self.gpu_clock:
            self.gpu_clock.read()
        passes: list[TimedPass] = []
        now, last, all_waited = time.perf_counter(), self._begin, 0.0
        for instruction, end in self._ends:
            begin = last.time
            if isinstance(instruction, _PASSES):
                waited = max(0.0, end.communicated - last.communicated)  # for its inputs, which comes first
                all_waited += waited
                self._add_to_trace("waiting", begin, waited)
                begin = min(begin + waited, end.time)
                passes.append((instruction, begin, end.time))
            elif isinstance(instruction, Exchange):  # it takes time only if the other stage is late
                all_waited += end.time - begin
            if self._trace is not None:
                self._add_to_trace(_name(instruction), begin, end.time - begin)
            last = end
        self._add_to_trace("waiting", last.time, now - last.time)
        self.newest.append(passes)
        self.waits.append((now - self._begin.time, all_waited + now - last.time))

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
