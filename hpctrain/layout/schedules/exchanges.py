"""Lowering for NCCL, which has no tags, keeps the order of calls, and may block a send until it is received.

Each pass and each message gets a time in a model of the step, and every stage follows the order of these times. So the
first instruction of all that is not done can always run, whatever the real times are: there is no deadlock, even if
each exchange blocks both its stages. Messages that cross at the same time share an exchange, as in Megatron-LM.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from itertools import zip_longest
from operator import attrgetter, itemgetter

from hpctrain.layout.schedules.instructions import Data, Exchange, Instruction, Reduce
from hpctrain.layout.schedules.lower import lower
from hpctrain.layout.schedules.schedule import Schedule
from hpctrain.layout.schedules.simulate import Interval, Simulation, Times

_Passes = Sequence[Interval]
_Meeting = tuple[float, int, int, int]
"""Time, parity of the lower stage, lower and higher stage. Even pairs come first, so that no chain of waits forms."""


def with_exchanges(schedule: Schedule) -> Schedule:
    """A schedule of compute instructions with an Exchange on both stages for all data that changes its stage.

    Each Reduce moves to the end, because it may wait for other stages, for the gradients of tied weights.
    """
    ones = [1.0] * schedule.placement.num_chunks
    unlimited = lower(schedule, window=schedule.micro_batches * len(ones))
    stages = Simulation(unlimited).run(Times(ones, ones, ones, [0.0] * len(ones))).stages
    timed: list[list[tuple[float, Instruction]]] = [
        [(interval.end, interval.instruction) for interval in passes] for passes in stages
    ]
    for (time, _, low, high), directions in sorted(_meetings(schedule, stages).items()):
        for up, down in zip_longest(*directions):
            timed[low].append((time, Exchange(high, up, down)))
            timed[high].append((time, Exchange(low, down, up)))
    programs = (
        (*map(itemgetter(1), sorted(events, key=itemgetter(0))), *(x for x in program if isinstance(x, Reduce)))
        for events, program in zip(timed, schedule.instructions, strict=True)
    )
    return replace(schedule, instructions=tuple(programs))


def _meetings(schedule: Schedule, stages: Sequence[_Passes]) -> dict[_Meeting, tuple[list[Data], list[Data]]]:
    """What goes up to the higher stage, and what comes down; if possible at a time at which neither is in a pass."""
    needed = {schedule.input_of(interval.instruction): interval.begin for passes in stages for interval in passes}
    meetings: dict[_Meeting, tuple[list[Data], list[Data]]] = defaultdict(lambda: ([], []))
    for source, passes in enumerate(stages):
        for instruction, _, made in passes:
            if send := schedule.send_after(instruction):
                low, high = sorted((source, send.peer))
                possible = range(int(made), int(needed[send.data]) + 1)
                free = (time for time in possible if _is_free(stages[low], time) and _is_free(stages[high], time))
                meetings[next(free, made), low % 2, low, high][source == high].append(send.data)
    return meetings


def _is_free(passes: _Passes, time: float) -> bool:
    following = bisect_right(passes, time, key=attrgetter("end"))
    return following == len(passes) or passes[following].begin >= time
