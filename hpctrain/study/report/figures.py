"""Figures of a report, in the order of the page, drawn by matplotlib; call `check_libraries` before."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from hpctrain.base import formatting
from hpctrain.base.plotting import drawable
from hpctrain.job.metrics import METRICS, MORE_IS_BETTER, SHARES
from hpctrain.study.forecast import LEAST_EFFICIENCY, Scaling
from hpctrain.study.report import charts
from hpctrain.study.report.charts import Bar, ForecastCurve, ScalingCurve
from hpctrain.study.report.findings import MODES, Findings, VariantForecast
from hpctrain.study.report.style import QUIET, legend
from hpctrain.study.report.tables import base_of
from hpctrain.study.results import Method, SeriesForecast
from hpctrain.study.scaling import Estimate, ScalingPoint, Series

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_FARTHEST_DRAWN = 64  # times the measured size: the band beyond would dwarf the measured points


@dataclass(frozen=True)
class Drawing:
    """A figure of the report.

    Attributes:
        section: of the page: "summary", "form", "strong", "weak", "comparison" or "forecast".
        name: of its files, without suffix.
        caption: description, as sentences.
        figure: the matplotlib figure.
    """

    section: str
    name: str
    caption: str
    figure: Figure


def drawings(found: Findings) -> Iterator[Drawing]:
    """All of them."""
    if found.series:
        by_nodes = (series for series in found.headline if series.unit == "node" and series.worlds[1:])
        yield from (_for_form(found.names[series.variant] or "measured", series) for series in by_nodes)
    for mode in MODES:
        if found.of_mode(mode):
            yield from _of_mode(found, mode)
    for mode in MODES:
        yield from _comparison(found, mode)
    for mode in MODES:
        forecasts = [each for each in found.forecasts if each.forecast.mode is mode]
        if forecasts:
            yield from _of_forecasts(mode, forecasts)


def _for_form(name: str, series: Series) -> Drawing:
    """On linear axes, which centres ask for."""
    nodes, mode = [world.nodes for world in series.worlds], series.mode.value
    figure, axes = charts.measured(
        f"Speed-up, {mode} scaling", [replace(_curve(name, series, Series.gain), ranks=nodes)]
    )
    charts.ideal(axes, nodes, [size / nodes[0] for size in nodes])
    charts.from_zero(axes)
    axes.set_xscale("linear")
    axes.set_xlim(0, 1.05 * nodes[-1])
    axes.locator_params(axis="x", integer=True, nbins=8)
    axes.set_xlabel("nodes")
    axes.set_ylabel(f"times {series.size(series.worlds[0])}", color=QUIET, fontsize=9)
    legend(figure, axes)
    return Drawing("form", f"nodes-{mode}", "Speed-up against nodes; dashed: ideal.", figure)


def _of_mode(found: Findings, mode: Scaling) -> Iterator[Drawing]:
    group, scaling = found.of_mode(mode), f"{mode.value} scaling"

    def against_ranks(what: str, of: Callable[[Series, ScalingPoint], Estimate | None]) -> tuple[Figure, Axes]:
        curves = [_curve(found.names[series.variant], series, of) for series in group]
        crowded = [world.ranks for series in group for world in series.worlds if world.ranks_per_core > 1]
        return charts.measured(f"{what}, {scaling}", [each for each in curves if each.ranks], min(crowded, default=0))

    def drawn(name: str, caption: str, figure: Figure, axes: Axes) -> Drawing:
        legend(figure, axes, has_variants=found.compares)
        return Drawing(mode.value, f"{name}-{mode.value}", caption, figure)

    sizes = sorted({world.ranks for series in group for world in series.worlds})
    figure, axes = against_ranks("Speed-up", Series.gain)
    for series in group:
        ranks = [world.ranks for world in series.worlds]
        charts.ideal(axes, ranks, [size / series.base.ranks for size in ranks])
    charts.powers_of_two(axes)
    axes.set_ylabel(f"times {base_of(group)}", color=QUIET, fontsize=9)
    speedup = drawn("speedup", "Speed-up; dashed: ideal. Repeated runs have intervals.", figure, axes)
    yield replace(speedup, section="summary")

    figure, axes = against_ranks("Efficiency", Series.efficiency)
    axes.set_ylabel(f"relative to {base_of(group)}", color=QUIET, fontsize=9)
    charts.ideal(axes, sizes, [1.0] * len(sizes))
    _efficiency_axis(axes)
    yield drawn("efficiency", f"Efficiency; dashed: ideal. Below {LEAST_EFFICIENCY:.0%} it does not pay.", figure, axes)

    if found.has_samples:
        figure, axes = against_ranks("Throughput", lambda _, world: world.samples_per_second)
        charts.decades(axes, formatting.round_number)
        axes.set_ylabel("samples a second, all ranks", color=QUIET, fontsize=9)
        yield drawn("throughput", "Samples a second of all ranks together.", figure, axes)

    if found.study.is_imported:
        return
    most = max(world.most("peak_rss_bytes") for series in group for world in series.worlds)
    unit, size = ("GB", 1e9) if most >= 1e9 else ("MB", 1e6)
    figure, axes = against_ranks("Memory per rank", lambda _, world: _sure(world.most("peak_rss_bytes") / size))
    charts.from_zero(axes)
    axes.set_ylabel(f"{unit}, at the peak", color=QUIET, fontsize=9)
    yield drawn("memory", "Resident memory of the rank that held most, at its peak.", figure, axes)

    if any(found.metric in world.learned for series in group for world in series.worlds):
        name, label = found.metric.replace("_", " "), drawable(found.label(found.metric))
        figure, axes = against_ranks(label[:1].upper() + label[1:], lambda _, world: world.learned.get(found.metric))
        values = [world.learned.get(found.metric) for series in group for world in series.worlds]
        in_percent = found.metric in SHARES and all(value.high <= 1 for value in values if value)
        charts.levels(
            axes, lambda value: formatting.percent(value, 1) if in_percent else formatting.round_number(value)
        )
        way = f"; {'more' if found.metric in MORE_IS_BETTER else 'less'} is better" * (found.metric in METRICS)
        where = " on test data" * label.startswith("test ")
        yield drawn("learned", f"The {name}{where} at the end of each run{way}.", figure, axes)

    if any(world.node_hours for series in group for world in series.worlds):
        largest = max(world.node_hours.high for series in group for world in series.worlds if world.node_hours)
        unit, factor = ("node-hours", 1.0) if largest >= formatting.FEWEST_NODE_HOURS else ("node-seconds", 3600.0)
        figure, axes = against_ranks(
            "Cost to the target", lambda _, world: world.node_hours.times(factor) if world.node_hours else None
        )
        charts.from_zero(axes)
        axes.set_ylabel(unit, color=QUIET, fontsize=9)
        yield drawn("cost", f"Node-hours until {found.study.target} was first reached.", figure, axes)

    if not found.study.has_parts:
        return
    bars = {
        found.names[each.variant]: [Bar(f"{world.ranks:,}", world.parts, world.seconds.value) for world in each.worlds]
        for each in group
    }
    figure = charts.shares(f"Where a step's time goes, {scaling}", bars)
    caption = "Shares of a step, mean over ranks; above each bar the time of the step."
    yield Drawing("summary", f"breakdown-{mode.value}", caption, figure)


def _comparison(found: Findings, mode: Scaling) -> Iterator[Drawing]:
    """Steps of all variants, side by side."""
    ranks, group = found.compared(mode)
    if ranks and len(group) > 1 and found.study.has_parts:
        bars = [Bar(found.names[each.variant], each.at(ranks).parts, each.at(ranks).seconds.value) for each in group]
        figure = charts.beside(f"A step with {formatting.count(ranks, 'rank')}, {mode.value} scaling", bars)
        caption = f"A step of each variant with {formatting.count(ranks, 'rank')}, mean over ranks."
        yield Drawing("comparison", f"comparison-{mode.value}", caption, figure)


def _of_forecasts(mode: Scaling, forecasts: Sequence[VariantForecast]) -> Iterator[Drawing]:
    marks = "Dots are measured, and the dashed line is forecast, with its interval. A ring is where it stops paying."
    for name, title in (("efficiency", "Forecast efficiency"), ("seconds", "Forecast time of a step")):
        curves = [_forecast_curve(label or "forecast", each, name) for label, each in forecasts]
        figure, axes = charts.forecast(f"{title}, {mode.value} scaling", curves)
        if name == "efficiency":
            _efficiency_axis(axes)
        else:
            charts.decades(axes, lambda value: formatting.seconds(value, formatting.round_number))
        legend(figure, axes)
        yield Drawing("forecast", f"forecast-{name}-{mode.value}", f"{title}. {marks}", figure)


def _efficiency_axis(axes: Axes) -> None:
    """In percent from 0, with a line at the limit below which it does not pay."""
    axes.axhline(LEAST_EFFICIENCY, color=QUIET, linewidth=1.0, linestyle=":", zorder=1.5)
    axes.set_ylim(0, max(1.1, 1.04 * axes.get_ylim()[1]))
    axes.yaxis.set_major_formatter(lambda value, _: f"{value:.0%}")


def _curve(name: str, series: Series, of: Callable[[Series, ScalingPoint], Estimate | None]) -> ScalingCurve:
    pairs = [(world.ranks, found) for world in series.worlds if (found := of(series, world)) is not None]
    values, low, high = ([getattr(found, part) for _, found in pairs] for part in ("value", "low", "high"))
    return ScalingCurve(name, [ranks for ranks, _ in pairs], values, low, high)


def _forecast_curve(name: str, found: SeriesForecast, quantity: str) -> ForecastCurve:
    points = [
        point for point in found.points if point.ranks <= _FARTHEST_DRAWN * found.largest_measured
    ] or found.points
    values, low, high = zip(*(getattr(point, quantity) for point in points), strict=True)
    curve = ScalingCurve(name, [point.ranks for point in points], values, low, high)
    return ForecastCurve(curve, sum(point.method is Method.MEASURED for point in points), found.pays_up_to)


def _sure(value: float) -> Estimate:
    return Estimate(value, value, value, 1)
