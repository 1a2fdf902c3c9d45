"""The axes of a report's charts can be read."""

import pytest
from matplotlib.figure import Figure

from hpctrain.study.report.charts import decades, powers_of_two


@pytest.mark.parametrize("factor", [1.01, 1.5, 3, 4.5, 5, 50, 1e4])
@pytest.mark.parametrize("least", [0.021, 1.1, 9_900])
def test_a_log_axis_has_at_least_two_ticks(least, factor):
    axes = Figure().subplots()
    axes.plot([1, 2], [least, least * factor])
    decades(axes, str)
    low, high = axes.get_ylim()
    assert 2 <= sum(low <= tick <= high for tick in axes.get_yticks()) <= 9


@pytest.mark.parametrize(("speedup", "lowest_tick"), [(0.3, 0.25), (0.67, 0.5), (0.98, 1), (1.7, 1)])
def test_a_slowdown_has_a_tick_below_it(speedup, lowest_tick):
    axes = Figure().subplots()
    axes.plot([1, 2], [1, speedup])
    powers_of_two(axes)
    assert min(tick for tick in axes.get_yticks() if tick >= axes.get_ylim()[0]) == lowest_tick
