"""Checks that a lowered schedule computes a complete step, in a possible order, and with all messages."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from hpctrain.errors import ScheduleError
from hpctrain.layout.schedules.instructions import (
    Backward,
    BackwardInput,
    BackwardWeight,
    Compute,
    Exchange,
    Forward,
    Instruction,
    Receive,
    Reduce,
    Send,
)
from hpctrain.layout.schedules.lower import tag_of_kind
from hpctrain.layout.schedules.order import runnable_order
from hpctrain.layout.schedules.schedule import Schedule


def check(schedule: Schedule) -> None:
    """Raise ScheduleError unless the stages can run a lowered schedule to its end.

    The message names the wrong instruction, or the stages that wait for each other. A schedule without backward passes
    is accepted as one for evaluation. The passes of a chunk must be in the order of micro-batches, so that its
    gradients are the same sums in every schedule.
    """
    num_programs, num_stages = len(schedule.instructions), schedule.placement.num_stages
    if num_programs != num_stages:
        raise ScheduleError(f"there are instructions for {num_programs} stages, and chunks on {num_stages}")
    kinds = {type(each) for program in schedule.instructions for each in program}
    trains = bool(kinds - {Forward, Send, Receive, Exchange})
    for stage in range(num_stages):
        _check_passes(schedule, stage, trains)
        _check_messages(schedule, stage)
    runnable_order(schedule)


def _check_passes(schedule: Schedule, stage: int, trains: bool) -> None:
    """Each pass of the stage's chunks must occur once, after the passes of the same stage that it needs."""
    chunks = schedule.placement.chunks_of(stage)
    done: Counter[tuple[type[Compute], int]] = Counter()  # number of passes by kind and chunk
    for instruction in schedule.instructions[stage]:
        if isinstance(instruction, Send | Receive | Exchange):
            continue
        if instruction.chunk not in chunks:
            raise ScheduleError(f"stage {stage} holds the chunks {chunks}, but has {instruction}")
        for part in _parts(instruction):
            kind, chunk = type(part), part.chunk
            number = 0 if isinstance(part, Reduce) else part.micro_batch
            if number != done[kind, chunk]:
                raise ScheduleError(
                    f"stage {stage} has {instruction} after {done[kind, chunk]} {kind.__name__} of that chunk: "
                    "one is missing, doubled, or not in the order of micro-batches"
                )
            last = schedule.micro_batches - 1 if isinstance(part, Reduce) else number
            for before, of_chunk in _needed(part):
                if of_chunk in chunks and done[before, of_chunk] <= last:
                    needed = f"{before.__name__}(chunk={of_chunk}, micro_batch={last})"
                    raise ScheduleError(f"stage {stage} has {instruction} before {needed}")
            done[kind, chunk] += 1

    wanted: dict[type[Compute], int] = {Forward: schedule.micro_batches}
    if trains:
        wanted |= {BackwardInput: schedule.micro_batches, BackwardWeight: schedule.micro_batches, Reduce: 1}
    for chunk in chunks:
        for kind, times in wanted.items():
            if done[kind, chunk] != times:
                raise ScheduleError(
                    f"stage {stage} has {done[kind, chunk]} {kind.__name__} of chunk {chunk} instead of {times}"
                )


def _parts(instruction: Compute) -> tuple[Compute, ...]:
    """A whole backward pass consists of its two halves."""
    if isinstance(instruction, Backward):
        numbers = instruction.chunk, instruction.micro_batch
        return BackwardInput(*numbers), BackwardWeight(*numbers)
    return (instruction,)


def _needed(part: Compute) -> list[tuple[type[Compute], int]]:
    """The passes, by kind and chunk, that must be done for the same micro-batch."""
    match part:
        case Forward(chunk):
            return [(Forward, chunk - 1)]
        case BackwardInput(chunk):
            return [(Forward, chunk), (BackwardInput, chunk + 1)]
        case BackwardWeight(chunk):
            return [(BackwardInput, chunk)]
    return [(BackwardWeight, part.chunk)]


def _with_single_messages(schedule: Schedule, stage: int) -> Iterator[Compute | Send | Receive]:
    for instruction in schedule.instructions[stage]:
        if not isinstance(instruction, Exchange):
            yield instruction
            continue
        if instruction.sent:
            yield Send(instruction.sent, instruction.peer)
        if instruction.received:
            yield Receive(instruction.received, instruction.peer)


def _check_messages(schedule: Schedule, stage: int) -> None:
    """Each message must be sent and received once, after it is computed and before it is needed, between the right
    stages.
    """
    to_use: list[Receive] = []
    to_send: list[Send] = []
    instruction: Instruction
    for instruction in _with_single_messages(schedule, stage):
        if isinstance(instruction, Receive):
            if instruction in to_use:
                raise ScheduleError(f"stage {stage} has {instruction} twice")
            to_use.append(instruction)
        elif isinstance(instruction, Send):
            if instruction not in to_send:
                raise ScheduleError(f"stage {stage} has {instruction}, but has not made that for this peer, or sent it")
            to_send.remove(instruction)
        else:
            receive, send = schedule.receive_for(instruction), schedule.send_after(instruction)
            if receive and receive not in to_use:
                raise ScheduleError(f"stage {stage} has {instruction} without {receive} before it")
            if receive:
                to_use.remove(receive)
            if send:
                to_send.append(send)
    for unused in to_use:
        raise ScheduleError(f"stage {stage} has {unused}, and nothing after it that needs that")
    for unsent in to_send:
        raise ScheduleError(f"stage {stage} lacks {unsent}")

    newest: dict[tuple[type[Send | Receive], int], Send | Receive] = {}  # the last message of each direction and kind
    for instruction in schedule.instructions[stage]:
        if isinstance(instruction, Send | Receive):
            kind = type(instruction), tag_of_kind(instruction.data)
            before = newest.get(kind, instruction)
            if before.data.micro_batch > instruction.data.micro_batch:
                raise ScheduleError(
                    f"stage {stage} has {instruction} after {before}: messages of a chunk must come in the order of "
                    "micro-batches, which distinguishes those with the same tag"
                )
            newest[kind] = instruction
