"""An order in which the instructions of all stages can run, or the stages that wait for each other."""

from __future__ import annotations

from hpctrain.errors import ScheduleError
from hpctrain.layout.schedules.instructions import Exchange, Instruction, Receive, Send
from hpctrain.layout.schedules.schedule import Schedule

Placed = tuple[int, Instruction]  # a stage and one of its instructions


def runnable_order(schedule: Schedule) -> list[Placed]:
    """All instructions of a lowered schedule, each after everything that it waits for.

    An instruction waits for the one before it on its stage, a compute instruction also for the message that it needs,
    and a Send until its Receive is posted. The last condition is stricter than MPI, so a schedule with such an order
    runs with any limit on the number of messages in MPI or shared memory. An Exchange waits until its peer is at the
    matching one, which is stricter than NCCL.

    Raises ScheduleError if stages wait for each other in a circle.
    """
    order: list[Placed] = []
    messages: set[Placed] = set()  # sends and receives in `order`, and exchanges that a stage has reached
    places = [0] * len(schedule.instructions)
    num_ordered = -1
    while num_ordered < len(order):
        num_ordered = len(order)
        for stage, program in enumerate(schedule.instructions):
            while places[stage] < len(program):
                instruction = program[places[stage]]
                if isinstance(instruction, Exchange):
                    messages.add((stage, instruction))
                    if instruction.sent:
                        messages.add((stage, Send(instruction.sent, instruction.peer)))
                awaited = _awaited(schedule, stage, instruction)
                if awaited and awaited not in messages:
                    break
                order.append((stage, instruction))
                if isinstance(instruction, Send | Receive):
                    messages.add((stage, instruction))
                places[stage] += 1
    if num_ordered < sum(map(len, schedule.instructions)):
        raise ScheduleError(_circle(schedule, places))
    return order


def _awaited(schedule: Schedule, stage: int, instruction: Instruction) -> Placed | None:
    """The instruction of another stage that this one waits for."""
    if isinstance(instruction, Exchange):
        return instruction.peer, Exchange(stage, instruction.received, instruction.sent)
    if isinstance(instruction, Send):
        return instruction.peer, Receive(instruction.data, stage)
    receive = schedule.receive_for(instruction)
    return (receive.peer, Send(receive.data, stage)) if receive else None


def _circle(schedule: Schedule, places: list[int]) -> str:
    """A description of what the stages in a circle wait for; each stage is at its position in the schedule."""
    waits: dict[int, str] = {}
    stage = next(stage for stage, place in enumerate(places) if place < len(schedule.instructions[stage]))
    while stage not in waits:
        instruction = schedule.instructions[stage][places[stage]]
        awaited = _awaited(schedule, stage, instruction)
        assert awaited  # the stages in `awaited` wait for each other
        waits[stage] = f"stage {stage}, at {instruction}, waits for {awaited[1]} of stage {awaited[0]}"
        stage = awaited[0]
    circle = list(waits)[list(waits).index(stage) :]
    return "stages wait for each other: " + "; ".join(waits[each] for each in circle)
