from math import log2
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.published import scaling
from benchmarks.published.ratio_table import read_rows
from hpctrain.study.forecast import Range, Scaling
from hpctrain.study.trend import COVERAGE, DRIFT_FACTOR, MeasuredSize, Trend

STRONG, WEAK = Scaling.STRONG, Scaling.WEAK


def trend(mode, seconds):
    """Of nodes with four ranks."""
    sizes = [
        MeasuredSize(ranks, -(-ranks // 4), 1024 if mode is STRONG else 8 * ranks, Range(step, step, step))
        for ranks, step in seconds.items()
    ]
    return Trend(sizes, mode)


def test_weak_scaling_goes_on_with_the_logarithm_and_without_the_step_to_the_network():
    found = trend(WEAK, {1: 0.5, 4: 0.6} | {ranks: 1 + 0.1 * log2(ranks) for ranks in (8, 16)})
    assert found.seconds(1024).value == pytest.approx(2.0)
    assert found.batch_size(1024) == 8192


def test_strong_scaling_follows_the_law_of_amdahl():
    found = trend(STRONG, {ranks: 0.1 + 64 / ranks for ranks in (4, 16, 32)})
    assert [found.seconds(ranks).value for ranks in (8, 640)] == pytest.approx([8.1, 0.2])


@given(st.sampled_from(Scaling), st.lists(st.floats(0.01, 100), min_size=1, max_size=5))
def test_facts_stay_efficiency_never_recovers_and_intervals_widen(mode, steps):
    seconds = {4 << power: step for power, step in enumerate(steps)}
    found, largest = trend(mode, seconds), max(seconds)
    assert [found.seconds(ranks).value for ranks in seconds] == steps
    for ranks in (1, 3, 6, largest + 1):
        value, low, high = found.seconds(ranks)
        assert 0 < low <= value * (1 + 1e-9) <= high * (1 + 2e-9)
    for ranks in (largest << power for power in range(6)):
        near, far = found.seconds(ranks), found.seconds(2 * ranks)
        assert far.value * (2 if mode is STRONG else 1) >= near.value * (1 - 1e-9)
        assert far.high / far.low > near.high / near.low


@pytest.mark.parametrize("mode", Scaling)
@pytest.mark.parametrize("costs", [{4: 1.0, 8: 1.2, 16: 1.1}, {4: 0.9, 8: 1.0, 16: 1.1}, {8: 1.05, 16: 1.1}])
def test_scatter_loss_and_fewer_sizes_each_raise_the_upper_end(mode, costs):
    def margin(costs):
        seconds = {ranks: cost / ranks if mode is STRONG else cost for ranks, cost in costs.items()}
        value, _, high = trend(mode, seconds).seconds(64)
        return high / value

    assert margin(costs) > margin({4: 1.0, 8: 1.05, 16: 1.1})


@pytest.mark.parametrize("steps", [(1.0, 1.5, 1.3), (1.5, 1.2, 1.0), (1.0, 0.7, 1.0)])
def test_a_dip_is_no_lasting_gain(steps):
    _, low, high = trend(WEAK, dict(zip((4, 8, 16), steps, strict=True))).seconds(128)
    assert min(steps) <= low <= steps[-1]
    assert high > max(steps)


def test_a_steady_loss_is_not_taken_back():
    assert trend(WEAK, {4: 1.0, 8: 1.2, 16: 1.4}).seconds(128).low == pytest.approx(1.4 / 1.02)


def test_the_constants_and_the_manual_have_the_grade_of_the_benchmark():
    rows = read_rows(scaling.SERIES)
    factors = scaling.fitted_factors(rows)
    assert factors[""] == DRIFT_FACTOR
    grades = {name: scaling.grades(asked, factors) for name, asked in scaling.by_mode(rows).items()}
    assert scaling.table(grades) in (Path(__file__).parents[3] / "docs/studies.md").read_text()
    for mode in Scaling:
        assert grades[f"{mode.value} scaling"]["inside the interval"] == f"{COVERAGE[mode]:.0%}"
