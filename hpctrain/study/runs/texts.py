"""Output of `study grade` and `study forecast`."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median

from hpctrain.base.formatting import count
from hpctrain.errors import DataError, InputError
from hpctrain.study.forecast import Range, growth
from hpctrain.study.results import Method, SeriesForecast
from hpctrain.study.runs.collect import forecast_all
from hpctrain.study.runs.forecaster import Forecaster
from hpctrain.study.runs.measured_runs import MeasuredRuns
from hpctrain.study.runs.options import ForecastOptions
from hpctrain.study.runs.run_missing import read_all
from hpctrain.study.runs.study_plan import StudyPlan
from hpctrain.study.scaling import all_series
from hpctrain.study.trend import COVERAGE

Forecasts = Mapping[str, Sequence[SeriesForecast]]


def grade_text(plan: StudyPlan, out: Path, fitted: Sequence[int]) -> str:
    """Forecasts for the other sizes from those with `fitted` ranks, beside the measured times and ideal scaling.

    An empty `fitted` is all but the largest. Raises DataError if there is nothing to fit or to predict.
    """
    runs, measured = read_all(plan, out), MeasuredRuns.of(plan, out)
    lines: list[str] = []
    errors, ideal_errors, num_inside = [], [], 0
    for series in all_series(runs):
        sizes = [world.ranks for world in series.worlds]
        small = [ranks for ranks in sizes if ranks in fitted] if fitted else sizes[:-1]
        if not small or small == sizes:
            raise DataError(
                f"{series.variant or 'the study'} has completed runs with {_listed(sizes)} ranks: some must be "
                "fitted, others predicted; choose them with --fit"
            )
        title = ", ".join(filter(None, [series.variant, f"{series.mode.value} scaling"]))
        lines += ["", f"{title}, fitted on {_listed(small)} ranks:", _HEAD]
        known, largest = [run for run in runs if run.ranks in small], series.at(small[-1])
        for world in (world for world in series.worlds if world.ranks not in small):
            case = f"{count(world.ranks, 'rank')} on {count(world.nodes, 'node')}"
            asked, actual = ForecastOptions(ranks_per_node=world.ranks_per_node), world.seconds.value
            try:
                if world.is_crowded:
                    raise InputError("it had more ranks than cores")
                forecaster = Forecaster(known, measured.with_ranks(small), series.variant, asked)
                (point,) = forecaster.forecast(series.mode, [world.ranks]).points
            except InputError as problem:
                lines.append(f"{'?':>12}  {_ms(actual):>12}  {'':>7}  {'':<25}  {case}: {problem}")
                continue
            if point.samples_per_step and world.samples_per_step:  # compare steps with equally full batches
                times = world.filled * point.batch_size / point.samples_per_step
                point = point._replace(seconds=Range(*(times * seconds for seconds in point.seconds)))
            ideal = largest.seconds.value / growth(
                (largest.ranks, largest.samples_per_step), (world.ranks, world.samples_per_step)
            )
            errors.append(point.seconds.value / actual - 1)
            ideal_errors.append(ideal / actual - 1)
            num_inside += point.seconds.low <= actual <= point.seconds.high
            lines.append(
                f"{_ms(point.seconds.value):>12}  {_ms(actual):>12}  {errors[-1]:>+7.1%}  "
                f"{_interval(point.seconds.low, point.seconds.high):<25}  {case}, by the {point.method.value}"
            )
    if not lines:
        raise DataError(f"{out} has no completed runs")
    if errors:
        lines += [
            "",
            f"median error {median(map(abs, errors)):.1%}, worst {max(map(abs, errors)):.1%}, of {len(errors)} cases; "
            f"{num_inside} inside their intervals",
            f"assuming ideal scaling from the largest fitted size: median error {median(map(abs, ideal_errors)):.1%}",
        ]
    return "\n".join(lines).strip() + "\n"


def forecasts_of(
    plan: StudyPlan, out: Path, asked: ForecastOptions, ranks: Sequence[int]
) -> tuple[Forecasts, list[str]]:
    """By variant, and the reasons why others are missing. Raises DataError if there are none."""
    forecasts, refusals = forecast_all(read_all(plan, out), MeasuredRuns.of(plan, out), asked, ranks)
    if not forecasts:
        raise DataError("\n".join(refusals) or f"{out} has no completed runs")
    return forecasts, refusals


def forecast_json(forecasts: Forecasts) -> str:
    """A list with an object for each size, mode and variant."""
    rows = [
        {
            "ranks": point.ranks,
            "step_seconds": point.seconds.value,
            "low": point.seconds.low,
            "high": point.seconds.high,
            "coverage": COVERAGE[forecast.mode] if point.method is Method.TREND else None,
            "nodes": point.nodes,
            "global_batch": point.batch_size or None,
            "samples_per_step": point.samples_per_step or None,
            "efficiency": point.efficiency.value,
            "method": point.method.value,
            "mode": forecast.mode.value,
            "variant": variant,
        }
        for variant, of_variant in forecasts.items()
        for forecast in of_variant
        for point in forecast.points
    ]
    return json.dumps(rows, indent=1)


def forecast_text(forecasts: Forecasts) -> str:
    """A table for each variant and mode, and what the methods mean."""
    lines: list[str] = []
    for variant, of_variant in forecasts.items():
        for forecast in of_variant:
            lines += ["", *([variant] if variant else []), *_table(forecast), *forecast.notes]
    methods = {method for of_variant in forecasts.values() for each in of_variant for method in each.methods}
    return "\n".join([*lines, "", *(method.meaning for method in Method if method in methods)]).strip()


_HEAD = f"{'predicted':>12}  {'measured':>12}  {'error':>7}  {'interval':<25}  case"


def _table(forecast: SeriesForecast) -> Iterator[str]:
    yield f"{forecast.mode.value} scaling, with efficiencies relative to {count(forecast.base_ranks, 'rank')}:"
    yield f"{'ranks':>7}  {'nodes':>6}  {'a step':>12}  {'interval':<25}  {'efficiency':<19}  method"
    for point in forecast.points:
        seconds, share = point.seconds, point.efficiency
        shares = f"{share.value:>4.0%}  {share.low:.0%} to {share.high:.0%}"
        step = f"{_ms(seconds.value):>12}  {_interval(seconds.low, seconds.high):<25}"
        yield f"{point.ranks:>7}  {point.nodes:>6}  {step}  {shares:<19}  {point.method.value}"
    if forecast.reason:
        yield (
            f"It pays up to {count(forecast.pays_up_to, 'rank')}. {forecast.reason}"
            if forecast.pays_up_to
            else forecast.reason
        )


def _interval(low: float, high: float) -> str:
    return f"{_ms(low)} to {_ms(high)}"


def _ms(seconds: float) -> str:
    return f"{1e3 * seconds:.4g} ms" if seconds < 10 else f"{seconds:,.2f} s"


def _listed(sizes: Sequence[int]) -> str:
    return ", ".join(map(str, sizes))
