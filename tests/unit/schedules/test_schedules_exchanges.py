"""Schedules for NCCL end, even if every exchange blocks both its stages."""

from __future__ import annotations

from dataclasses import replace

import pytest
from schedule_check import check

from hpctrain.errors import ScheduleError
from hpctrain.layout.schedules.exchanges import with_exchanges
from hpctrain.layout.schedules.instructions import Activation, Exchange, Gradient, Pass, Reduce
from hpctrain.layout.schedules.kinds import SCHEDULES
from hpctrain.layout.schedules.schedule import forward_only


@pytest.mark.parametrize("stages", [2, 3, 4, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 5, 6, 7, 8))])
@pytest.mark.parametrize(
    ("name", "chunks"), [*((name, 0) for name in SCHEDULES), ("interleaved_1f1b", 1), ("interleaved_1f1b", 3)]
)
def test_no_schedule_deadlocks(name: str, chunks: int, stages: int) -> None:
    for micro_batches in (*range(2 * stages + 2), 4 * stages):
        training = SCHEDULES[name](stages, micro_batches, chunks)
        for schedule in (training, forward_only(training.placement, micro_batches)):
            lowered = with_exchanges(schedule)
            check(lowered)
            for before, after in zip(schedule.instructions, lowered.instructions, strict=True):
                assert [x for x in after if isinstance(x, Pass)] == [x for x in before if isinstance(x, Pass)]
                assert [*after] == sorted(after, key=lambda x: isinstance(x, Reduce))


def test_receives_in_another_order_than_their_sends_are_refused() -> None:
    schedule = with_exchanges(SCHEDULES["gpipe"](2, 2, 0))
    first, second = map(list, schedule.instructions)
    one, other = (second.index(Exchange(0, None, Activation(0, number))) for number in (0, 1))
    second.insert(one, second.pop(other))
    with pytest.raises(ScheduleError, match="stages wait for each other: stage 0, at Exchange"):
        check(replace(schedule, instructions=(tuple(first), tuple(second))))


def test_messages_that_cross_share_an_exchange() -> None:
    first, _ = with_exchanges(SCHEDULES["1f1b"](2, 4, 0)).instructions
    assert Exchange(1, Activation(0, 2), Gradient(0, 1)) in first
