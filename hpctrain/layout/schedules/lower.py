"""Lowering: adds the messages between stages to a schedule of compute instructions."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import islice

from hpctrain.layout.schedules.instructions import Activation, Data, Instruction, Receive
from hpctrain.layout.schedules.schedule import Schedule

_MICRO_BATCHES_WITH_TAGS = 64  # number of micro-batches of a chunk with different tags


def lower(schedule: Schedule, window: int) -> Schedule:
    """The schedule with a Send after each instruction that makes data for another stage, and a Receive before its use.

    For each kind of data (activations or gradients, from one stage) at most `window` receives are posted and not used
    yet: the first ones at the start of the step, each further one right after an earlier one is used. They are posted
    in the order of use. Data that stays on its stage has no message.

    All schedules of `SCHEDULES` run to their end with a window of half the stages, rounded down, plus one; all except
    `interleaved_1f1b` with a window of 1.
    """
    programs = (tuple(_with_messages(schedule, program, window)) for program in schedule.instructions)
    return replace(schedule, instructions=tuple(programs))


def _with_messages(schedule: Schedule, program: tuple[Instruction, ...], window: int) -> Iterator[Instruction]:
    receives: dict[tuple[type[Data], int], list[Receive]] = {}
    for receive in filter(None, map(schedule.receive_for, program)):
        receives.setdefault((type(receive.data), receive.peer), []).append(receive)
    to_post = {kind: iter(of_a_kind) for kind, of_a_kind in receives.items()}
    for of_a_kind in to_post.values():
        yield from islice(of_a_kind, window)

    for instruction in program:
        yield instruction
        used = schedule.receive_for(instruction)
        if used:
            yield from islice(to_post[type(used.data), used.peer], 1)
        send = schedule.send_after(instruction)
        if send:
            yield send


def tag_of(data: Data) -> int:
    """The tag of a message: at least 1, and below 130 for each chunk of the model.

    Messages in progress between two stages at the same time have different tags if no stage is 64 micro-batches ahead
    of its neighbour. If one is, their order distinguishes them: the messages of a chunk are sent, and their receives
    posted, in the order of micro-batches. MPI guarantees tags up to 32767.
    """
    return tag_of_kind(data) + 1 + data.micro_batch % _MICRO_BATCHES_WITH_TAGS


def tag_of_kind(data: Data) -> int:
    """The tag of a message that applies to all messages of this kind, of every micro-batch."""
    direction = 0 if isinstance(data, Activation) else 1
    return (2 * data.chunk + direction) * (_MICRO_BATCHES_WITH_TAGS + 1)
