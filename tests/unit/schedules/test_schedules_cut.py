"""The cut of a model, against a search through all of them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from random import Random

import pytest

from hpctrain.errors import SettingsError
from hpctrain.layout.schedules.cut import BlockCost, chunk_ranges, cut_evenly, fastest_cut, times_of
from hpctrain.layout.schedules.kinds import SCHEDULES
from hpctrain.layout.schedules.lower import lower
from hpctrain.layout.schedules.schedule import Schedule
from hpctrain.layout.schedules.simulate import Simulation, peak_activations


def schedule_of(kind: str, stages: int, micro_batches: int = 8) -> Schedule:
    return lower(SCHEDULES[kind](stages, micro_batches, 0), window=stages // 2 + 1)


def step_seconds(schedule: Schedule, costs: list[BlockCost], cut: tuple[int, ...], beta: float) -> float:
    chunks = chunk_ranges(len(costs), cut, schedule.placement.num_chunks)
    return Simulation(schedule).run(times_of(costs, chunks, lambda num_bytes: beta * num_bytes)).makespan


def random_costs(random: Random, num_blocks: int) -> list[BlockCost]:
    """Like those of a model: a few kinds of blocks, some with next to nothing to compute."""
    costs = []
    for _ in range(num_blocks):
        forward, has_weights = random.choice([0.01, 1, 1, 2, 5]) * random.uniform(0.8, 1.2), random.random() < 0.5
        costs.append(
            BlockCost(forward, forward, forward * has_weights, output_bytes=random.choice([1, 10, 40]), weight_bytes=1)
        )
    return costs


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("beta", [0, 0.03, 1], ids="{} s a byte".format)
@pytest.mark.parametrize(
    ("kind", "stages", "num_blocks"),
    [
        ("gpipe", 2, 12),
        ("1f1b", 3, 10),
        ("1f1b", 4, 9),
        ("zero_bubble", 3, 9),
        ("interleaved_1f1b", 2, 9),
        ("zb_v", 2, 9),
    ],
)
def test_no_other_cut_makes_a_shorter_step(kind: str, stages: int, num_blocks: int, beta: float) -> None:
    schedule, random = schedule_of(kind, stages), Random(0)
    for _ in range(5):
        costs = random_costs(random, num_blocks)
        found = fastest_cut(costs, schedule, lambda num_bytes: beta * num_bytes)
        all_cuts = combinations(range(1, num_blocks), schedule.placement.num_chunks - 1)
        shortest = min(step_seconds(schedule, costs, cut, beta) for cut in all_cuts)
        assert step_seconds(schedule, costs, tuple(found), beta) == pytest.approx(shortest)


def test_very_many_blocks_are_cut_into_equal_shares_that_begin_with_weights() -> None:
    costs = [BlockCost(1.0, 1.0, 1.0, weight_bytes=block % 3 == 0) for block in range(12_000)]
    assert fastest_cut(costs, schedule_of("1f1b", 4, 4), lambda num_bytes: 0.0) == [3000, 6000, 9000]
    assert cut_evenly([1.0] * 11_999 + [1e9], [1] * 12_000, 4) == [11_997, 11_998, 11_999]


def test_a_deep_model_is_cut_into_parts_that_take_as_long() -> None:
    """96 equal blocks and a head of 4: of 8 stages the last has fewer blocks."""
    costs = [BlockCost(1, 1, 1)] * 96 + [BlockCost(4, 4, 4)]
    cut = fastest_cut(costs, schedule_of("1f1b", 8, 32), lambda num_bytes: 0.0)
    sizes = [len(chunk) for chunk in chunk_ranges(97, cut, 8)]
    assert max(sizes[:-1]) == 13
    assert sizes[-1] <= 10


def test_a_stage_gets_no_more_than_fits() -> None:
    """By time the first two blocks of four go together; 1F1B keeps two micro-batches on the first stage."""
    costs = [BlockCost(1, 1, 1, weight_bytes=3, optimizer_bytes=4, saved_bytes=saved) for saved in (5, 5, 1, 1)]
    schedule = schedule_of("1f1b", 2)
    assert peak_activations(schedule, [1, 1]) == [2, 1]

    def cut(memory: float) -> list[int]:
        return fastest_cut(costs, schedule, lambda num_bytes: 0.0, memory)

    assert cut(40) == [2]  # 10 + 10 + 2 * (5 + 5)
    assert cut(39) == [1]  # 3 * 10 + 5 + 1 + 1 = 37 on the second stage
    assert cut(36) == [2]  # nothing fits


def test_every_stage_has_weights() -> None:
    costs = [BlockCost(9, 9, 0, weight_bytes=0), BlockCost(1, 1, 1), BlockCost(1, 1, 1)]
    schedule = schedule_of("1f1b", 2)
    assert fastest_cut(costs, schedule, lambda num_bytes: 0.0) == [2]
    with pytest.raises(
        SettingsError, match="only 1 of 2 blocks of the model have weights, too few for a pipeline of 2"
    ):
        fastest_cut(costs[:2], schedule, lambda num_bytes: 0.0)
    with pytest.raises(SettingsError, match="the model has 1 block, but the pipeline needs 2 parts: use fewer stages"):
        fastest_cut(costs[:1], schedule, lambda num_bytes: 0.0)


@pytest.mark.parametrize("num_chunks", [1, 2, 3, 5])
def test_no_other_cut_is_more_even(num_chunks: int) -> None:
    random = Random(1)
    for _ in range(20):
        work = [random.choice([0, 1, 1, 2, 7]) for _ in range(9)]

        def squares(cut: Sequence[int], work: Sequence[int] = work) -> int:
            return sum(sum(work[index] for index in chunk) ** 2 for chunk in chunk_ranges(9, cut, num_chunks))

        found = cut_evenly(work, [1] * 9, num_chunks)
        assert squares(found) == min(map(squares, combinations(range(1, 9), num_chunks - 1)))
    with pytest.raises(SettingsError, match="the model has 2 blocks, but the pipeline needs 3 parts"):
        cut_evenly([1, 1], [1, 1], 3)
