from manual_clock import Now

from hpctrain.comm.trace_json import Trace
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.run.timing.step_timer import SECTIONS, StepTimer


def test_sections_add_up_to_the_step_and_communication_is_taken_out_of_them(now: Now) -> None:
    traffic = TrafficCounter()
    trace = Trace()
    timer = StepTimer(traffic, trace)
    now.seconds += 1  # in no section
    with timer.section("compute"):
        now.seconds += 4
    with timer.section("optimizer"), traffic.timed():
        now.seconds += 2
    with timer.section("optimizer"):
        now.seconds += 3
    with traffic.timed():
        now.seconds += 5
    assert timer.end_step() == {"compute": 4, "communication": 7, "optimizer": 3, "data": 0, "other": 1}
    assert trace.sections == [
        ("compute", 101, 4, "step"),
        ("communication", 105, 2, "step"),
        ("optimizer", 105, 2, "step"),
        ("optimizer", 107, 3, "step"),
        ("communication", 110, 5, "step"),
    ]
    assert timer.end_step() == dict.fromkeys(SECTIONS, 0)


def test_time_without_a_core_is_told_of_what_computes_and_reads(now: Now) -> None:
    """No more of it than the section took: in communication, a rank that yields has no core either."""

    class Queue:
        def seconds(self, helper: str) -> float:
            return (0.25 if helper == "hpctrain-data" else 2) * now.seconds

    traffic = TrafficCounter()
    timer = StepTimer(traffic)
    timer.run_queue = Queue()  # type: ignore[assignment]
    with timer.section("compute"):
        now.seconds += 1
        with traffic.timed():
            now.seconds += 4
    with timer.section("data"):
        now.seconds += 4
    with timer.section("optimizer"):
        now.seconds += 1
    assert timer.delayed_seconds == {"compute": 1, "data": 1}
