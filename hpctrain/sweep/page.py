"""The page of a comparison: its tables and curves in one HTML file, in the style of a study's report."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import inf, isnan
from typing import Any

from hpctrain.base.plotting import plain_matplotlib
from hpctrain.base.printable import one_line
from hpctrain.run.reporters.metric_history import MetricHistory
from hpctrain.study.report import style
from hpctrain.study.report.figures import Drawing
from hpctrain.study.report.tables import Table
from hpctrain.study.report.write import check_libraries, drawn_as_svg, render
from hpctrain.sweep.comparison import Comparison, mean_and_spread
from hpctrain.sweep.results import RunResult

_MOST_GROUPS = 12  # more lines cannot be told apart
_MOST_POINTS = 300
_LOG_RANGE = 30  # a loss that spans this factor gets a logarithmic axis
_PAGE_WIDTH = 145  # in characters; it fits a window of 1,280 pixels
_WIDEST_CELL = 60  # a longer text wraps

History = Sequence[dict[str, Any]]


def page_of(comparison: Comparison) -> str:
    """The text of the page. Raises EnvironmentProblem without matplotlib or jinja2."""
    check_libraries()
    groups = list(comparison.groups.values())
    note = "Each line is a run, and seeds share a colour. Failed runs are not drawn."
    if len(groups) > _MOST_GROUPS:
        note += f" Of {len(groups)} combinations, these are the {_MOST_GROUPS} with the lowest final loss."
        groups = sorted(groups, key=_final_loss)[:_MOST_GROUPS]
    histories = {}
    for runs in groups:
        paths = [run.run_dir.metrics for run in runs if run.status != "failed"]
        histories[comparison.label(runs[0])] = [MetricHistory(path, _MOST_POINTS).read() for path in paths]
    metrics = dict.fromkeys(["train_loss", "test_loss", *comparison.figures])
    with plain_matplotlib(style.RC):
        drawings = [_curves(f"curves{number}", metric, histories) for number, metric in enumerate(metrics)]
        drawn = [drawn_as_svg(drawing)[0] for drawing in drawings if drawing]
    *means, each_run = comparison.tables()
    tables = [[*_parts(table, len(comparison.factors))] for table in means]
    tables.append([*_parts(each_run, 1)])
    return render("compare.html", {"comparison": comparison, "tables": tables, "drawn": drawn, "note": note})


def _parts(table: Table, num_keys: int) -> Iterator[Table]:
    """A wide table as several that fit the page. Each repeats the first `num_keys` columns, which name the rows."""
    columns = list(zip(table.head, *table.rows, strict=True))
    keys, others = columns[:num_keys], columns[num_keys:]
    if _width(keys) > _PAGE_WIDTH / 2 and _width(columns) > _PAGE_WIDTH:
        keys = [("row", *(str(number) for number in range(1, len(table.rows) + 1)))]
        others = columns
    title = table.title
    while others:
        part = [*keys, others.pop(0)]
        while others and _width([*part, others[0]]) <= _PAGE_WIDTH:
            part.append(others.pop(0))
        head, *rows = zip(*part, strict=True)
        yield Table(title, head, tuple(rows))
        title = f"{table.title}, continued"


def _width(columns: Sequence[Sequence[str]]) -> int:
    return sum(min(max(map(len, column)), _WIDEST_CELL) + 2 for column in columns)


def _final_loss(runs: Sequence[RunResult]) -> float:
    for figure in ("test_loss", "train_loss"):
        mean, _ = mean_and_spread(runs, figure)
        if mean is not None:
            return inf if isnan(mean) else mean
    return inf


def _curves(name: str, metric: str, groups: Mapping[str, list[History]]) -> Drawing | None:
    """None if no run has logged the metric."""
    figure, (axes,) = style.panels(one_line(metric))
    key = metric.removeprefix("train_")
    for number, (label, histories) in enumerate(groups.items()):
        options = {**style.line(number), "linewidth": 1.2, "markersize": 4, "label": style.label(one_line(label))}
        for history in histories:
            points = {line["step"]: line[key] for line in history if isinstance(line.get(key), int | float)}
            if points:
                axes.plot(list(points), list(points.values()), markevery=[-1], **options)
                options.pop("label", None)
    if not axes.lines:
        return None
    if "loss" in metric and 0 < axes.dataLim.ymin * _LOG_RANGE < axes.dataLim.ymax:
        axes.set_yscale("log")
        axes.yaxis.set_major_formatter("{x:g}")
        axes.minorticks_off()
    axes.set_xlabel("step", color=style.QUIET, fontsize=9)
    style.legend(figure, axes)
    return Drawing(section="curves", name=name, caption="", figure=figure)
