"""Simulation of a schedule: when each stage computes each pass, and how many activations it keeps."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple

from hpctrain.layout.schedules.instructions import (
    Backward,
    BackwardInput,
    BackwardWeight,
    Compute,
    Data,
    Forward,
    Pass,
    Receive,
    Send,
)
from hpctrain.layout.schedules.order import runnable_order
from hpctrain.layout.schedules.schedule import Schedule


@dataclass(frozen=True)
class Times:
    """Seconds for one micro-batch.

    Attributes:
        forward: of each chunk.
        backward_input: of each chunk, for the gradient of its inputs.
        backward_weight: of each chunk, for the gradient of its weights.
        message: from each chunk to the next one, if they are on different stages; gradients take the same time back.
    """

    forward: Sequence[float]
    backward_input: Sequence[float]
    backward_weight: Sequence[float]
    message: Sequence[float]


class Interval(NamedTuple):
    """Start and end of a pass, in seconds from the start of the step."""

    instruction: Pass
    begin: float
    end: float


@dataclass(frozen=True)
class Timeline:
    """The times of a step; `stages` has the intervals of each stage, in order."""

    stages: tuple[tuple[Interval, ...], ...]

    @property
    def makespan(self) -> float:
        """Seconds until the last stage is done."""
        return max(intervals[-1].end for intervals in self.stages)

    @property
    def bubble(self) -> float:
        """The fraction of the makespan in which a stage computes nothing, on average: 0 to 1."""
        busy = sum(each.end - each.begin for intervals in self.stages for each in intervals)
        return 1 - busy / (len(self.stages) * self.makespan)


class _Event(NamedTuple):
    """A pass, or a message.

    Attributes:
        lane: a sequence of events: the passes of a stage, or the messages that a stage sends.
        after: the other events that it waits for; -1 is the start of the training step.
        instruction: None for a message.
        link: for a message, the chunk before it.
    """

    lane: int
    after: tuple[int, int]
    instruction: Pass | None
    link: int = -1


class Simulation:
    """A lowered schedule, ready to be simulated with different times.

    A message starts when it is sent, its receive is posted, and the earlier messages of its stage have arrived. Sends
    do not delay their stage. Sums over the data axis (Reduce) overlap with the computation and are ignored.
    """

    def __init__(self, schedule: Schedule) -> None:
        """Raises ScheduleError if stages wait for each other in a circle."""
        self._num_stages = schedule.placement.num_stages
        self._events: list[_Event] = []
        latest = [-1] * self._num_stages  # last pass of each stage
        posted: dict[Data, int] = {}
        messages: dict[Data | None, int] = {}
        for stage, instruction in runnable_order(schedule):
            match instruction:
                case Receive(data):
                    posted[data] = latest[stage]
                case Send(data):
                    messages[data] = len(self._events)
                    way_out, after = self._num_stages + stage, (posted[data], latest[stage])
                    self._events.append(_Event(way_out, after, None, data.chunk))
                case Forward() | Backward() | BackwardInput() | BackwardWeight():
                    message = messages.get(schedule.input_of(instruction), -1)
                    latest[stage] = len(self._events)
                    self._events.append(_Event(stage, (message, -1), instruction))

    def run(self, times: Times) -> Timeline:
        """The timeline with these times."""
        seconds: dict[type[Pass], Sequence[float]] = {
            Forward: times.forward,
            Backward: list(map(sum, zip(times.backward_input, times.backward_weight, strict=True))),
            BackwardInput: times.backward_input,
            BackwardWeight: times.backward_weight,
        }
        ends = [0.0] * (len(self._events) + 1)  # the last one is the start
        clocks = [0.0] * (2 * self._num_stages)
        stages: list[list[Interval]] = [[] for _ in range(self._num_stages)]
        for number, event in enumerate(self._events):
            first, second = event.after
            its = event.instruction
            begin = max(clocks[event.lane], ends[first], ends[second])
            end = begin + (times.message[event.link] if its is None else seconds[type(its)][its.chunk])
            ends[number] = clocks[event.lane] = end
            if its is not None:
                stages[event.lane].append(Interval(its, begin, end))
        return Timeline(tuple(map(tuple, stages)))


_newest: list[tuple[Schedule, Simulation]] = []


def simulation_of(schedule: Schedule) -> Simulation:
    """The same as `Simulation(schedule)`, prepared once for consecutive estimates with one schedule."""
    if not _newest or _newest[0][0] is not schedule:
        _newest[:] = [(schedule, Simulation(schedule))]
    return _newest[0][1]


def peak_activations(schedule: Schedule, sizes: Sequence[float]) -> list[float]:
    """The largest amount of activations that each stage keeps at one time for backward passes.

    `sizes` is the size of each chunk's activations for one micro-batch, in any unit. They are kept until the gradient
    of the chunk's weights is computed.
    """
    changes = {Forward: 1, Backward: -1, BackwardWeight: -1}
    return [
        max(accumulate(changes.get(type(each), 0) * sizes[each.chunk] for each in program if isinstance(each, Compute)))
        for program in schedule.instructions
    ]
