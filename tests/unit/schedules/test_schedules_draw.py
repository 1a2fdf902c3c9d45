from hpctrain.layout.schedules.draw import draw
from hpctrain.layout.schedules.kinds import SCHEDULES
from hpctrain.layout.schedules.lower import lower
from hpctrain.layout.schedules.simulate import Simulation, Timeline, Times


def timeline(name: str, stages: int, micro_batches: int) -> Timeline:
    schedule = lower(SCHEDULES[name](stages, micro_batches, 0), window=4)
    ones = [1.0] * schedule.placement.num_chunks
    return Simulation(schedule).run(Times(ones, ones, ones, [0.0] * (len(ones) - 1)))


def test_a_pass_stands_where_it_runs_as_long_as_it_runs() -> None:
    assert draw(timeline("1f1b", 2, 3), columns=12 * 3).splitlines() == [
        "stage 0  F0 F1       B0--- F2 B1---    B2---",
        "stage 1     F0 B0--- F1 B1--- F2 B2---",
    ]


def test_halves_of_backward_passes_and_chunks_have_letters() -> None:
    assert draw(timeline("zb_v", 2, 1), columns=10 * 4).splitlines() == [
        "stage 0  F0a         F0b B0b W0b         B0a----",
        "stage 1      F0a F0b         B0b W0b B0a W0a",
    ]


def test_numbers_are_left_out_where_they_do_not_fit() -> None:
    assert draw(timeline("1f1b", 1, 2), columns=2 * 6) == "stage 0  F B0- F B1-"
    assert draw(timeline("1f1b", 1, 2), columns=6) == "stage 0  FB FB"
