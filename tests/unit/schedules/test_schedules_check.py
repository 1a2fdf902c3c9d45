"""Whatever is changed in a valid schedule, the check refuses it."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from schedule_check import check

from hpctrain.errors import ScheduleError
from hpctrain.layout.schedules.gpipe_1f1b import accumulate, gpipe
from hpctrain.layout.schedules.instructions import (
    Activation,
    Backward,
    BackwardWeight,
    Forward,
    Gradient,
    Instruction,
    Receive,
    Reduce,
    Send,
)
from hpctrain.layout.schedules.kinds import SCHEDULES
from hpctrain.layout.schedules.lower import lower
from hpctrain.layout.schedules.placement import Placement
from hpctrain.layout.schedules.schedule import Schedule

schedules = st.builds(
    lambda name, stages, micro_batches, chunks, window: lower(
        SCHEDULES[name](stages, micro_batches, chunks if name == "interleaved_1f1b" else 0), stages // 2 + window
    ),
    st.sampled_from(sorted(SCHEDULES)),
    st.integers(1, 8),
    st.integers(1, 32),
    st.integers(1, 4),
    st.integers(1, 3),
)


def with_program(schedule: Schedule, stage: int, program: list[Instruction]) -> Schedule:
    programs = list(schedule.instructions)
    programs[stage] = tuple(program)
    return replace(schedule, instructions=tuple(programs))


def draw_place(data: st.DataObject, schedule: Schedule) -> tuple[int, list[Instruction], int]:
    """A stage, its program, and a place in that."""
    stage = data.draw(st.integers(0, schedule.placement.num_stages - 1))
    program = list(schedule.instructions[stage])
    return stage, program, data.draw(st.integers(0, len(program) - 1))


@given(schedules, st.data())
def test_a_dropped_instruction_is_refused(schedule: Schedule, data: st.DataObject) -> None:
    stage, program, place = draw_place(data, schedule)
    del program[place]
    with pytest.raises(ScheduleError):
        check(with_program(schedule, stage, program))


@given(schedules, st.data())
def test_a_doubled_instruction_is_refused(schedule: Schedule, data: st.DataObject) -> None:
    stage, program, place = draw_place(data, schedule)
    program.insert(data.draw(st.integers(0, len(program))), program[place])
    with pytest.raises(ScheduleError):
        check(with_program(schedule, stage, program))


@given(schedules, st.data())
def test_an_instruction_before_what_it_depends_on_is_refused(schedule: Schedule, data: st.DataObject) -> None:
    stage, program, later = draw_place(data, schedule)
    needed = [place for place in range(later) if depends(schedule, program[later], program[place])]
    assume(needed)
    place = data.draw(st.sampled_from(needed))
    program[place], program[later] = program[later], program[place]
    with pytest.raises(ScheduleError):
        check(with_program(schedule, stage, program))


def depends(schedule: Schedule, later: Instruction, earlier: Instruction) -> bool:
    """Whether the stage that has both must do `earlier` first."""
    if isinstance(later, Receive):
        return False
    if isinstance(later, Send):
        return schedule.send_after(earlier) == later
    if isinstance(earlier, Receive):
        return schedule.receive_for(later) == earlier
    if isinstance(earlier, Send) or later.chunk != earlier.chunk:
        return False
    if isinstance(later, Reduce):
        return isinstance(earlier, Backward | BackwardWeight)
    return type(later) is type(earlier) or later.micro_batch == earlier.micro_batch


@given(schedules, st.data())
def test_a_message_with_the_wrong_rank_is_refused(schedule: Schedule, data: st.DataObject) -> None:
    stage = data.draw(st.integers(0, schedule.placement.num_stages - 1))
    program = list(schedule.instructions[stage])
    messages = [place for place, each in enumerate(program) if isinstance(each, Send | Receive)]
    assume(messages)
    place = data.draw(st.sampled_from(messages))
    others = set(range(schedule.placement.num_stages)) - {program[place].peer}
    program[place] = replace(program[place], peer=data.draw(st.sampled_from(sorted(others))))
    with pytest.raises(ScheduleError):
        check(with_program(schedule, stage, program))


TWO = lower(gpipe(2, 2), window=2)
FIRST, SECOND = map(list, TWO.instructions)


@pytest.mark.parametrize(
    ("stage", "program", "words"),
    [
        (0, FIRST[:-1], "stage 0 has 0 Reduce of chunk 0 instead of 1"),
        (0, [*FIRST, Reduce(0)], r"stage 0 has Reduce\(chunk=0\) after 1 Reduce of that chunk"),
        (0, [*FIRST, Forward(1, 0)], r"stage 0 holds the chunks \(0,\), but has Forward\(chunk=1, micro_batch=0\)"),
        (
            0,
            [Backward(0, 0), *FIRST],
            r"has Backward\(chunk=0, micro_batch=0\) before Forward\(chunk=0, micro_batch=0\)",
        ),
        (0, [Reduce(0), *FIRST], r"has Reduce\(chunk=0\) before BackwardWeight\(chunk=0, micro_batch=1\)"),
        (0, [Forward(0, 1), *FIRST], r"after 0 Forward of that chunk: .* not in the order of micro-batches"),
        (1, SECOND[1:], r"stage 1 has Forward.* without Receive\(data=Activation\(chunk=0, micro_batch=0\), peer=0\)"),
        (1, [SECOND[0], *SECOND], r"stage 1 has Receive\(.* twice"),
        (1, [*SECOND, SECOND[0]], "and nothing after it that needs that"),
        (0, [Send(Activation(0, 0), 1), *FIRST], "but has not made that for this peer, or sent it"),
        (1, [each for each in SECOND if each != Send(Gradient(0, 1), 0)], r"stage 1 lacks Send\(data=Gradient"),
        (1, [SECOND[1], SECOND[0], *SECOND[2:]], r"stage 1 has Receive\(.*=0\) after Receive\(.* in the order of"),
    ],
)
def test_the_message_names_the_instruction(stage: int, program: list[Instruction], words: str) -> None:
    with pytest.raises(ScheduleError, match=words):
        check(with_program(TWO, stage, program))


@pytest.mark.parametrize("kind", [Forward, Backward])
def test_a_pass_of_a_chunk_that_there_is_not_is_refused_by_name(kind: type[Forward | Backward]) -> None:
    """Also where it is there before messages are added."""
    schedule = gpipe(2, 2)
    for chunk in (-1, 2, 9):
        wrong = with_program(schedule, 0, [*schedule.instructions[0], kind(chunk, 0)])
        with pytest.raises(ScheduleError, match=rf"stage 0 holds the chunks \(0,\), but has .*\(chunk={chunk}, "):
            check(lower(wrong, window=2))


def test_stages_without_instructions_are_refused() -> None:
    with pytest.raises(ScheduleError, match="instructions for 1 stages, and chunks on 2"):
        check(replace(TWO, instructions=TWO.instructions[:1]))


def test_a_circle_of_stages_is_refused_by_name() -> None:
    """The first stage wants a gradient before it goes on, and the second one more activations before it gives it."""
    programs = accumulate(2).instructions[0], gpipe(2, 2).instructions[1]
    circle = (
        r"stages wait for each other: "
        r"stage 0, at Backward\(chunk=0, micro_batch=0\), waits for Send\(data=Gradient\(.*\), peer=0\) of stage 1; "
        r"stage 1, at Forward\(chunk=1, micro_batch=1\), waits for Send\(data=Activation\(.*\), peer=1\) of stage 0"
    )
    with pytest.raises(ScheduleError, match=circle):
        check(lower(Schedule(Placement.loop(2), 2, programs), window=2))
