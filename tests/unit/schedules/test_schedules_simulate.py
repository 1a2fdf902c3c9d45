import pytest

from hpctrain.layout.schedules.gpipe_1f1b import accumulate, gpipe, interleaved_1f1b, one_forward_one_backward
from hpctrain.layout.schedules.instructions import Backward, Forward
from hpctrain.layout.schedules.lower import lower
from hpctrain.layout.schedules.schedule import Schedule
from hpctrain.layout.schedules.simulate import Interval, Simulation, Times, peak_activations


def test_a_pass_begins_when_its_message_is_there_and_its_stage_is_free() -> None:
    """Messages of one stage share its way out: the second leaves when the first is through."""
    times = Times(forward=[1, 2], backward_input=[4, 8], backward_weight=[16, 32], message=[100])
    timeline = Simulation(lower(gpipe(2, 2), window=2)).run(times)
    assert timeline.stages == (
        (
            Interval(Forward(0, 0), 0, 1),
            Interval(Forward(0, 1), 1, 2),
            Interval(Backward(0, 0), 343, 363),
            Interval(Backward(0, 1), 443, 463),
        ),
        (
            Interval(Forward(1, 0), 101, 103),
            Interval(Forward(1, 1), 201, 203),
            Interval(Backward(1, 0), 203, 243),
            Interval(Backward(1, 1), 243, 283),
        ),
    )
    assert timeline.makespan == 463
    assert timeline.bubble == pytest.approx(1 - (42 + 84) / (2 * 463))


def test_a_message_waits_until_its_receive_is_posted() -> None:
    """The second one, until the first one is used: after second 12, not when that is through, after 10."""
    times = Times(forward=[0, 2], backward_input=[0, 0], backward_weight=[0, 0], message=[10])
    narrow, wide = (Simulation(lower(gpipe(2, 2), window)).run(times).stages[1][1] for window in (1, 2))
    assert (narrow.begin, wide.begin) == (22, 20)


def test_one_stage_has_no_bubble() -> None:
    timeline = Simulation(lower(accumulate(3), window=1)).run(Times([1], [2], [3], []))
    assert (timeline.makespan, timeline.bubble) == (18, 0)


def test_running_further_ahead_hides_messages() -> None:
    """With one chunk on each stage, interleaved 1F1B waits for messages in the bubble alone, and 1F1B in each turn."""

    def makespan(schedule: Schedule) -> float:
        return Simulation(lower(schedule, window=16)).run(Times([1] * 4, [1] * 4, [1] * 4, [0.25] * 3)).makespan

    assert makespan(interleaved_1f1b(4, 16, 1)) == makespan(gpipe(4, 16)) == 3 * (16 + 3) + 6 * 0.25
    assert makespan(one_forward_one_backward(4, 16)) > 3 * (16 + 3) + 16 * 0.25


def test_peak_is_in_the_unit_of_the_sizes() -> None:
    assert peak_activations(one_forward_one_backward(3, 8), [10, 20, 30]) == [30, 40, 30]
