"""Every schedule, with any number of stages, micro-batches and chunks, against the formulas of its paper."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st
from schedule_check import check

from hpctrain.errors import SettingsError
from hpctrain.layout.schedules.gpipe_1f1b import accumulate
from hpctrain.layout.schedules.instructions import Backward, BackwardWeight, Receive, Reduce, Send
from hpctrain.layout.schedules.kinds import SCHEDULES
from hpctrain.layout.schedules.lower import lower
from hpctrain.layout.schedules.schedule import Schedule, forward_only
from hpctrain.layout.schedules.simulate import Simulation, Timeline, Times, peak_activations

names = st.sampled_from(sorted(SCHEDULES))
stages = st.integers(1, 8)
micro_batches = st.integers(1, 32)
chunks = st.integers(1, 4)


def make(name: str, stages: int, micro_batches: int, chunks: int = 0) -> Schedule:
    return SCHEDULES[name](stages, micro_batches, chunks if name == "interleaved_1f1b" else 0)


def simulate(schedule: Schedule) -> Timeline:
    """One second for the forward pass and each half of the backward pass of a chunk; messages take no time."""
    num_chunks = schedule.placement.num_chunks
    ones = [1.0] * num_chunks
    return Simulation(lower(schedule, window=schedule.micro_batches)).run(
        Times(ones, ones, ones, [0.0] * (num_chunks - 1))
    )


@given(names, stages, st.integers(0, 32), chunks)
def test_every_schedule_runs_with_few_messages_on_their_way(name: str, stages: int, m: int, chunks: int) -> None:
    """Also where a replica has no micro-batch: it takes part in sums with others that have some."""
    schedule = make(name, stages, m, chunks)
    window = stages // 2 + 1 if name == "interleaved_1f1b" else 1
    for each in (schedule, forward_only(schedule.placement, schedule.micro_batches)):
        lowered = lower(each, window)
        check(lowered)
        passes = [[step for step in stage if not isinstance(step, Send | Receive)] for stage in lowered.instructions]
        assert passes == [list(stage) for stage in each.instructions]


@given(names, micro_batches)
def test_one_stage_with_one_chunk_accumulates(name: str, m: int) -> None:
    if name != "zb_v":
        assert make(name, 1, m, chunks=1) == accumulate(m)


@given(names, stages, micro_batches, chunks)
def test_gradients_are_summed_as_soon_as_they_are_complete(name: str, stages: int, m: int, chunks: int) -> None:
    for program in make(name, stages, m, chunks).instructions:
        for before, instruction in pairwise(program):
            if isinstance(instruction, Reduce):
                assert isinstance(before, Backward | BackwardWeight)
                assert (before.chunk, before.micro_batch) == (instruction.chunk, m - 1)


@given(st.sampled_from(["gpipe", "1f1b"]), stages, micro_batches)
def test_bubble_of_gpipe_and_1f1b(name: str, p: int, m: int) -> None:
    assert simulate(make(name, p, m)).bubble == pytest.approx((p - 1) / (m + p - 1))


@given(stages, micro_batches, chunks)
def test_bubble_of_interleaved_1f1b(p: int, m: int, v: int) -> None:
    m = max(m, p)
    assert simulate(make("interleaved_1f1b", p, m, v)).bubble == pytest.approx((p - 1) / (v * m + p - 1))


@given(stages, micro_batches)
def test_bubble_of_zero_bubble_is_a_third_of_that_of_1f1b(p: int, m: int) -> None:
    m = max(m, p)
    idle = simulate(make("zero_bubble", p, m)).makespan - 3 * m
    assert 3 * idle == simulate(make("1f1b", p, m)).makespan - 3 * m


@given(stages, micro_batches)
def test_zb_v_has_no_bubble_inside(p: int, m: int) -> None:
    m = max(m, 2 * p - 1)
    timeline = simulate(make("zb_v", p, m))
    assert [(each[0].begin, each[-1].end) for each in timeline.stages] == [(s, s + 6 * m) for s in range(p)]


@given(stages, micro_batches)
def test_peaks_of_activations(p: int, m: int) -> None:
    def peaks(name: str, size: float = 1.0, chunks: int = 0) -> list[float]:
        schedule = make(name, p, m, chunks)
        return peak_activations(schedule, [size] * schedule.placement.num_chunks)

    assert peaks("gpipe") == [m if p > 1 else 1] * p
    assert peaks("1f1b") == [min(m, p - stage) for stage in range(p)]
    assert peaks("zero_bubble") == [min(m, p)] * p
    assert max(peaks("zb_v", size=0.5)) <= min(m, p)


def test_peak_of_interleaved_1f1b() -> None:
    """Section 2.2 of Narayanan et al. 2021: (chunks - 1) stages + 2 (stages - 1 - stage) passes ahead, and the next."""
    schedule = make("interleaved_1f1b", 4, 16, 2)
    assert peak_activations(schedule, [1] * 8) == [4 + 6 + 1, 4 + 4 + 1, 4 + 2 + 1, 4 + 0 + 1]


def test_a_schedule_for_another_number_of_chunks_is_refused() -> None:
    with pytest.raises(SettingsError, match=r"parallel.chunks is 3, but this schedule needs 1 on each stage"):
        SCHEDULES["gpipe"](4, 8, 3)
