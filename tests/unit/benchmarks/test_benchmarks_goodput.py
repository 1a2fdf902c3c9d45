"""Each second of a run with kills is counted once."""

from benchmarks.goodput.lost_time import Kill, TimedStep, lost_time


def test_the_parts_add_up():
    first = [TimedStep(1, 0, 5, 6), TimedStep(1, 1, 6, 7), TimedStep(1, 2, 9, 10)]
    second = [TimedStep(2, 2, 14, 15.25), TimedStep(2, 3, 15.25, 16.25)]
    lost = lost_time(0, [*first, *second], [Kill(10.5, 11)])
    assert lost == {
        "first start": 5,
        "detection": 0.5,
        "restarts": 3,
        "lost steps": 1.5,
        "saves": 2,
        "slower steps": 0.25,
    }
    assert sum(lost.values()) + 4 == 16.25
