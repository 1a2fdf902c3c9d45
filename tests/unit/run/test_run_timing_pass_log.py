from __future__ import annotations

from manual_clock import Now

from hpctrain.comm.trace_json import Trace
from hpctrain.comm.traffic_counter import TrafficCounter
from hpctrain.layout.schedules.instructions import Activation, Backward, Forward, Receive, Reduce, Send
from hpctrain.run.timing.pass_log import PassLog


def test_a_pass_begins_when_its_inputs_are_there(now: Now) -> None:
    traffic, trace = TrafficCounter(), Trace()
    log = PassLog(traffic, trace)
    schedule = [Receive(Activation(0, 2), 0), Forward(1, 2), Send(Activation(1, 2), 2), Backward(1, 2), Reduce(1)]
    carried_out = []
    for instruction in log.timed(schedule):
        carried_out.append(instruction)
        if isinstance(instruction, Forward):
            with traffic.timed():
                now.seconds += 4  # waits
        now.seconds += 1
    now.seconds += 3  # the others are not done yet
    log.end_step()
    assert carried_out == schedule
    assert list(log.newest) == [[(schedule[1], 105, 106), (schedule[3], 107, 108)]]
    assert list(log.waits) == [(12, 7)]
    assert trace.sections == [
        ("receive activation 2 of chunk 0", 100, 1, "passes"),
        ("waiting", 101, 4, "passes"),
        ("forward 2 of chunk 1", 105, 1, "passes"),
        ("send activation 2 of chunk 1", 106, 1, "passes"),
        ("backward 2 of chunk 1", 107, 1, "passes"),
        ("reduce chunk 1", 108, 1, "passes"),
        ("waiting", 109, 3, "passes"),
    ]


def test_a_typical_step_is_neither_fast_nor_slow(now: Now) -> None:
    log = PassLog(TrafficCounter(), None)
    for seconds in (5, 1, 3, 9, 2):
        for _ in log.timed([Forward(0, 0)]):
            now.seconds += seconds
        log.end_step()
    assert log.typical_step() == 2
