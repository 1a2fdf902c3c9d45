from math import log2
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.published import scaling
from benchmarks.published.ratio_table import read_rows
from hpctrain.study.forecast import Range, Scaling
from hpctrain.study.results import Method
from hpctrain.study.trend import Margins, MeasuredSize, Trend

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


def test_the_margins_the_manual_and_the_report_have_the_grade_of_the_benchmark():
    rows = read_rows(scaling.SERIES)
    margins = scaling.fitted_margins(rows)
    assert margins[""] == Margins()
    lines = [*scaling.table(scaling.by_mode(rows), margins)]
    assert "\n".join(lines) in (Path(__file__).parents[3] / "docs/studies.md").read_text()
    inside = next(line for line in lines if "inside" in line).split()[-2]
    assert f"held {inside} " in Method.TREND.meaning
