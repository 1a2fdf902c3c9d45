"""The steps after which fragments are averaged; every parameter is in one, and they are about as long."""

from __future__ import annotations

from itertools import pairwise
from math import prod

from hypothesis import given
from hypothesis import strategies as st

from hpctrain.parallel.trainable import Places
from hpctrain.strategies.sync_schedule import FragmentPart, SyncSchedule, cut_fragments


def averages(schedule: SyncSchedule, steps: int) -> list[tuple[int, int]]:
    """Step, from 1, and fragment."""
    return [(step, fragment) for step in range(1, steps + 1) for fragment in schedule.advance()]


def test_every_so_many_steps() -> None:
    assert averages(SyncSchedule(3, 1.0, 1), 10) == [(3, 0), (6, 0), (9, 0)]
    assert averages(SyncSchedule(1, 1.0, 1), 3) == [(1, 0), (2, 0), (3, 0)]


def test_fragments_take_turns() -> None:
    assert averages(SyncSchedule(4, 1.0, 2), 8) == [(2, 0), (4, 1), (6, 0), (8, 1)]
    assert averages(SyncSchedule(2, 1.0, 3), 4) == [(1, 0), (2, 1), (2, 2), (3, 0), (4, 1), (4, 2)]


@given(st.integers(1, 20), st.integers(1, 20))
def test_in_any_interval_each_fragment_has_its_turn(sync_every: int, num_fragments: int) -> None:
    schedule = SyncSchedule(sync_every, 1.0, num_fragments)
    for _ in range(3):
        turns = averages(schedule, sync_every)
        assert sorted(fragment for _, fragment in turns) == list(range(num_fragments))
        steps = [sum(its == step for its, _ in turns) for step in range(1, sync_every + 1)]
        assert max(steps) - min(steps) <= 1


@given(st.integers(1, 9), st.floats(1.0, 2.0))
def test_intervals_grow_as_the_formula_says(sync_every: int, growth: float) -> None:
    steps = [0] + [step for step, _ in averages(SyncSchedule(sync_every, growth, 1), 200)]
    intervals = [after - before for before, after in pairwise(steps)]
    assert intervals == [round(sync_every * growth**k) for k in range(len(intervals))]
    assert intervals[0] == sync_every


def test_a_factor_beyond_all_bounds_means_never_again() -> None:
    assert averages(SyncSchedule(2, 1e300, 1), 100) == [(2, 0)]


@given(st.integers(1, 9), st.floats(1.0, 1.5), st.integers(1, 4), st.integers(0, 40))
def test_the_counts_are_all_that_it_knows(sync_every: int, growth: float, num_fragments: int, cut: int) -> None:
    whole = SyncSchedule(sync_every, growth, num_fragments)
    before = averages(whole, cut)
    resumed = SyncSchedule(sync_every, growth, num_fragments)
    resumed.counts[...] = whole.counts
    assert averages(resumed, 40) == averages(whole, 40)
    assert whole.counts[:, 1].sum() >= len(before)


SHAPES = st.lists(st.lists(st.integers(0, 9), max_size=3).map(tuple), min_size=1, max_size=12)


def bucket(shapes: list[tuple[int, ...]]) -> Places:
    return [(sum(map(prod, shapes[:index])), shape) for index, shape in enumerate(shapes)]


@given(st.lists(SHAPES, min_size=1, max_size=4), st.integers(1, 7))
def test_every_parameter_is_in_one_part_with_its_shape(shapes: list[list[tuple[int, ...]]], num_fragments: int) -> None:
    buckets = [bucket(its) for its in shapes]
    fragments = cut_fragments(buckets, num_fragments)
    assert len(fragments) == num_fragments
    found = [
        (part.bucket, part.start + start, shape)
        for fragment in fragments
        for part in fragment
        for start, shape in part.places
    ]
    assert found == [(number, *place) for number, places in enumerate(buckets) for place in places]


@given(st.lists(SHAPES, min_size=1, max_size=4), st.integers(1, 7))
def test_parts_lie_in_their_buckets_without_gaps(shapes: list[list[tuple[int, ...]]], num_fragments: int) -> None:
    fragments = cut_fragments([bucket(its) for its in shapes], num_fragments)
    for number, its in enumerate(shapes):
        parts = [part for fragment in fragments for part in fragment if part.bucket == number]
        assert parts[0].start == 0
        assert parts[-1].stop == sum(map(prod, its))
        assert all(before.stop == after.start for before, after in pairwise(parts))


@given(SHAPES, st.integers(1, 7))
def test_fragments_are_balanced_but_for_one_parameter(shapes: list[tuple[int, ...]], num_fragments: int) -> None:
    sizes = [prod(shape) for shape in shapes]
    for fragment in cut_fragments([bucket(shapes)], num_fragments):
        assert sum(part.stop - part.start for part in fragment) <= sum(sizes) / num_fragments + max(sizes)


def test_a_fragment_may_reach_over_two_buckets() -> None:
    halves = cut_fragments([bucket([(2, 3)]), bucket([(2,), (4,), (4,)])], 2)
    assert halves == [
        [FragmentPart(0, 0, 6, [(0, (2, 3))]), FragmentPart(1, 0, 2, [(0, (2,))])],
        [FragmentPart(1, 2, 10, [(0, (4,)), (4, (4,))])],
    ]
