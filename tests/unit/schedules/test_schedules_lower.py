from hypothesis import given
from hypothesis import strategies as st

from hpctrain.layout.schedules.gpipe_1f1b import accumulate, gpipe, one_forward_one_backward
from hpctrain.layout.schedules.instructions import Activation, Backward, Forward, Gradient, Receive, Reduce, Send
from hpctrain.layout.schedules.lower import lower, tag_of, tag_of_kind
from hpctrain.layout.schedules.placement import Placement
from hpctrain.layout.schedules.schedule import Schedule


def test_one_stage_needs_no_messages() -> None:
    assert lower(accumulate(3), window=2) == accumulate(3)


def test_data_that_stays_on_its_stage_needs_no_message() -> None:
    there_and_back = (Forward(0, 0), Forward(1, 0), Backward(1, 0), Backward(0, 0), Reduce(1), Reduce(0))
    schedule = Schedule(Placement((0, 0)), 1, (there_and_back,))
    assert lower(schedule, window=1) == schedule


def test_receives_are_posted_ahead_and_sends_follow_what_they_send() -> None:
    assert lower(gpipe(2, 3), window=2).instructions == (
        (
            Receive(Gradient(0, 0), 1),
            Receive(Gradient(0, 1), 1),
            *(step for m in range(3) for step in (Forward(0, m), Send(Activation(0, m), 1))),
            Backward(0, 0),
            Receive(Gradient(0, 2), 1),
            Backward(0, 1),
            Backward(0, 2),
            Reduce(0),
        ),
        (
            Receive(Activation(0, 0), 0),
            Receive(Activation(0, 1), 0),
            Forward(1, 0),
            Receive(Activation(0, 2), 0),
            Forward(1, 1),
            Forward(1, 2),
            *(step for m in range(3) for step in (Backward(1, m), Send(Gradient(0, m), 0))),
            Reduce(1),
        ),
    )


@given(st.integers(1, 8), st.integers(1, 32), st.integers(1, 5))
def test_no_more_receives_than_the_window_are_open(stages: int, micro_batches: int, window: int) -> None:
    schedule = lower(one_forward_one_backward(stages, micro_batches), window)
    for program in schedule.instructions:
        is_open: set = set()
        for instruction in program:
            if isinstance(instruction, Receive):
                is_open.add(instruction.data)
            is_open.discard(schedule.input_of(instruction))
            for kind in (Activation, Gradient):
                assert sum(isinstance(data, kind) for data in is_open) <= window
        assert not is_open


@given(st.integers(0, 31), st.integers(0, 31))
def test_tags_tell_apart_what_is_on_its_way_together(chunk: int, first: int) -> None:
    kinds = (Activation, Gradient)
    tags = {tag_of(kind(chunk + more, first + m)) for kind in kinds for more in range(2) for m in range(64)}
    tags |= {tag_of_kind(kind(chunk + more, first)) for kind in kinds for more in range(2)}
    assert len(tags) == 2 * 2 * (64 + 1)
    assert max(tags) < 130 * (chunk + 2)
