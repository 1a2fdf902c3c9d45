"""curves.png: loss, other metrics, learning rate and time per step of a run, drawn from its metrics.jsonl."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from textwrap import shorten
from typing import TYPE_CHECKING, Any

import numpy as np

from hpctrain.base.plotting import drawable
from hpctrain.base.whole_file import finite
from hpctrain.run.reporters.metric_curves import MetricCurves, Points, is_step, metric_curves
from hpctrain.run.reporters.metric_history import MetricHistory
from hpctrain.run.reporters.picture import QUIET, new_figure, write_picture
from hpctrain.run.reporters.reporter import Reporter, RunInfo, StepRecord
from hpctrain.run_dir.restarts import Restart, RestartHistory, describe_restarts
from hpctrain.run_dir.run_dir import RunDir

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Lines = Sequence[Mapping[str, Any]]

_MOST_LINES = 20_000  # of a longer run an even sample is drawn
_MOST_METRICS = 14  # with learning rate and time, four rows of four panels
_UP_TO_ONE = ("precision", "recall", "f1", "iou", "auroc", "average precision", "r2")  # a log scale hides their end
_MOST_CAUSES = 5  # of restarts

# After Okabe and Ito (2008): they differ for any colour vision, and have labels in any case
_TRAIN = "#0072B2"
_SOURCES = {"train": _TRAIN, "test": "#D55E00", "logged": "#009E73"}
_RESTART = "#B2182B"
_PARTS = {
    "compute": "#4C93C3",
    "communication": "#DE7B33",
    "optimizer": "#3FA37F",
    "data": "#B874A0",
    "other": "#909090",
}


class Curves(Reporter):
    """Draws the curves at the end. The picture of a resumed run includes its earlier part, since `metrics` does.

    If matplotlib is missing or the picture cannot be written, `note` is called and nothing fails. Must be listed after
    the reporter that writes the metrics.
    """

    writes_results = True
    needs_every_step = False

    def __init__(self, metrics: Path, image: Path, note: Callable[[str], None]) -> None:
        self._metrics, self._image, self._note = metrics, image, note
        self._title = ""
        self._first_step: dict[str, Any] = {}

    def on_start(self, info: RunInfo) -> None:
        """Save the description of the run."""
        ranks = f"{info.world_size} rank{'s' if info.world_size > 1 else ''}"
        how = ", ".join(filter(None, [ranks, info.strategy, f"batch {info.batch_size}" * bool(info.batch_size)]))
        self._title = "   ".join(filter(None, [info.name, info.model, how]))

    def on_step(self, record: StepRecord) -> None:
        """Keep step 1, which shows where the loss began, and usually has no line in the file."""
        if record.step == 1:
            self._first_step = finite({"step": 1, "loss": None, **record.metrics})

    def on_end(self, summary: Mapping[str, Any]) -> None:
        """Draw and write the picture; nothing if neither a step nor a metric was logged."""
        write_picture(self._image, partial(self._draw, summary), self._note)

    def _draw(self, summary: Mapping[str, Any]) -> Figure | None:
        lines = MetricHistory(self._metrics, _MOST_LINES).read()
        if not any(map(is_step, lines)) and not metric_curves(lines):
            return None
        if self._first_step and not any(is_step(line) and line["step"] == 1 for line in lines):
            lines = [self._first_step, *lines]
        history = RestartHistory.read(RunDir(self._metrics.parent))
        return draw(lines, self._title, history, summary.get("goodput"), summary.get("best"))


def draw(
    lines: Lines,
    title: str,
    history: RestartHistory | None = None,
    goodput: float | None = None,
    best: Mapping[str, Any] | None = None,
) -> Figure:
    """A figure of the lines of a metrics.jsonl with a step or a metric. Raises ImportError without matplotlib."""
    from matplotlib.ticker import EngFormatter, MaxNLocator

    steps, metrics = [*filter(is_step, lines)], [*metric_curves(lines).values()]
    panels: list[Callable[[Axes], None]] = [
        partial(_draw_metric, metric=metric, best=best) for metric in metrics[:_MOST_METRICS]
    ]
    if any(line.get("learning_rate") is not None for line in steps):
        panels.append(partial(_draw_learning_rate, steps=steps))
    if timed := [line for line in steps if "seconds" in line]:
        panels.append(partial(_draw_time, steps=timed))
    if history and history.restarts:
        heading = describe_restarts({**history.summary(), "goodput": goodput})
        panels.append(partial(_draw_restarts, restarts=history.restarts, heading=heading))
    columns = 2 if len(panels) <= 6 else 3 if len(panels) <= 12 else 4
    rows = -(-len(panels) // columns)
    more = len(metrics) - _MOST_METRICS
    figure = new_figure(5.5 * columns, 3.4 * rows, title + f"   ({more} more in metrics.jsonl)" * (more > 0))
    last_step = max(1, *(line["step"] for line in lines))
    first_width = 1 + rows * columns - len(panels)  # the loss gets the spare room
    for place, panel in enumerate(panels, first_width):
        axes = figure.add_subplot(rows, columns, (1, place) if place == first_width else place)
        axes.spines[["top", "right"]].set_visible(False)
        axes.spines[["left", "bottom"]].set_color(QUIET)
        axes.tick_params(colors=QUIET, labelsize=9)
        axes.grid(axis="y", color="#E6E6E6", linewidth=0.8)
        axes.set_axisbelow(True)
        axes.set_xlim(0, last_step)
        axes.xaxis.set_major_locator(MaxNLocator("auto", integer=True, steps=[1, 2, 5, 10]))
        if last_step >= 100_000:
            axes.xaxis.set_major_formatter(EngFormatter(sep=""))  # "500k", "1.5M"
        if place > (rows - 1) * columns:
            axes.set_xlabel("step", color=QUIET, fontsize=9, loc="right")
        panel(axes)
    return figure


def _draw_metric(axes: Axes, metric: MetricCurves, best: Mapping[str, Any] | None) -> None:
    from matplotlib.ticker import LogLocator, NullLocator

    axes.set_title(drawable(metric.title), loc="left", fontsize=11, fontweight="bold")
    ends = {
        source: _draw_trend(axes, points) if source == "train" else _draw_points(axes, points, _SOURCES[source])
        for source, points in metric.points.items()
    }
    in_percent = metric.title.endswith("%")
    values = np.array([value for points in metric.points.values() for _, value in points])
    if in_percent:
        axes.set_ylim(top=100.5)
    elif values.min() > 0 and values.max() > 10 * values.min() and metric.title not in _UP_TO_ONE:
        axes.set_yscale("log")
        decades = np.log10(values.max() / values.min())
        axes.yaxis.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0) if decades < 3 else (1.0,)))
        axes.yaxis.set_minor_locator(NullLocator())
        axes.yaxis.set_major_formatter("{x:g}")
    digits = ".1f" if in_percent else ".3g"
    _place_labels(axes, [(end, f"{source} {end:{digits}}", _SOURCES[source]) for source, end in ends.items()])
    if best:
        _mark_best(axes, best["step"], best["metric"])


def _mark_best(axes: Axes, step: int, metric: str) -> None:
    """Draw a line at the best checkpoint, which the first panel names."""
    axes.axvline(step, color=QUIET, linewidth=1, linestyle="--", clip_on=False)
    if axes is axes.figure.axes[0]:
        side = "right" if step > axes.get_xlim()[1] / 2 else "left"
        label = drawable(f" best {metric.replace('_', ' ')}: step {step:,} ")
        axes.text(step, 0.98, label, color=QUIET, fontsize=9, ha=side, va="top", transform=axes.get_xaxis_transform())


def _draw_learning_rate(axes: Axes, steps: Lines) -> None:
    axes.set_title("learning rate", loc="left", fontsize=11, fontweight="bold")
    x, y = _column(steps, "learning_rate")
    axes.plot(x, y, color=_TRAIN, linewidth=1.8, marker=_dots(x), clip_on=False)
    axes.set_ylim(bottom=0, top=1.15 * y.max() if y.size else None)
    axes.yaxis.set_major_formatter("{x:g}")


def _draw_time(axes: Axes, steps: Lines) -> None:
    axes.set_title("time per step, ms", loc="left", fontsize=11, fontweight="bold")
    x = np.array([0, *(line["step"] for line in steps)])  # seconds of a line are means since the previous line
    names = [name for name in _PARTS if any(name in line["seconds"] for line in steps)]
    parts = np.array([[1e3 * (line["seconds"].get(name) or 0.0) for line in steps] for name in names])
    parts = np.concatenate([parts[:, :1], parts], axis=1)
    axes.stackplot(x, parts, colors=[_PARTS[name] for name in names], linewidth=0)
    total = parts.sum(axis=0)
    axes.set_ylim(0, 1.25 * float(np.percentile(total, 95)) or None)  # one slow step must not flatten all others
    if names == ["other"]:  # the steps of an unchanged script have no parts
        return
    share = parts.sum(axis=1) / max(float(total.sum()), 1e-12)
    tops = np.cumsum(parts[:, -10:].mean(axis=1))
    middles = tops - parts[:, -10:].mean(axis=1) / 2
    _place_labels(
        axes,
        [(float(y), f"{name} {part:.0%}", _PARTS[name]) for y, name, part in zip(middles, names, share, strict=True)],
    )


def _draw_restarts(axes: Axes, restarts: Sequence[Restart], heading: str) -> None:
    """A row for each of the most frequent causes."""
    axes.set_title(heading, loc="left", fontsize=11, fontweight="bold")
    frequent = [cause for cause, _ in Counter(restart.cause for restart in restarts).most_common(_MOST_CAUSES)]
    rows: dict[str, list[tuple[int, int]]] = {cause: [] for cause in frequent}
    resumed = 0
    for restart in restarts:
        failed = restart.step or resumed
        resumed = failed - (restart.lost_steps or 0)
        rows.setdefault(restart.cause if restart.cause in frequent else "other causes", []).append((resumed, failed))
    for row, (cause, spans) in enumerate(rows.items()):
        begins, ends = np.minimum(spans, axes.get_xlim()[1]).T
        axes.hlines([row] * len(spans), begins, ends, color=_RESTART, linewidth=6, alpha=0.35)
        axes.plot(ends, [row] * len(spans), "x", color=_RESTART, clip_on=False)
        label = drawable(shorten(f"{len(spans)} x {cause}", 64, placeholder=" ..."))
        place = {"xycoords": axes.get_yaxis_transform(), "textcoords": "offset points"}
        axes.annotate(label, (0, row), (4, 7), fontsize=9, color=QUIET, **place)  # type: ignore[arg-type]
    axes.set_yticks(range(len(rows)), [""] * len(rows))
    axes.set_ylim(len(rows) - 0.5, -0.8)
    axes.set_xlabel("step; crosses: failures, bars: lost steps", color=QUIET, fontsize=9, loc="right")


def _draw_trend(axes: Axes, points: Points) -> float:
    """Draw the noisy values of single batches faintly and their running mean clearly; return the end of the curve."""
    x, y = np.array(points).T
    window = np.ones(max(1, len(y) // 30))
    mean = np.convolve(y, window, mode="same") / np.convolve(np.ones_like(y), window, mode="same")
    if x[0] == 1:  # the mean of later steps would hide where the curve begins
        mean[0] = y[0]
    axes.plot(x, y, color=_TRAIN, linewidth=0.8, alpha=0.3)
    axes.plot(x, mean, color=_TRAIN, linewidth=1.8, marker=_dots(x), clip_on=False)
    num_last = len(window) // 2 + 1  # the window reaches beyond the end
    which = f"mean of the last {num_last} logged steps" if num_last > 1 else "last logged step"
    axes.set_title(f"train: {which}", loc="right", color=QUIET, fontsize=9)
    return float(mean[-1])


def _draw_points(axes: Axes, points: Points, colour: str) -> float:
    """Draw the values of evaluations, which are exact, as a line with a dot for each; return the end of the curve."""
    x, y = np.array(points).T
    axes.plot(x, y, color=colour, linewidth=1.8, marker="o", markersize=3.5, clip_on=False)
    which = "; ".join(dict.fromkeys([*filter(None, axes.get_title("right").split("; ")), "dots: evaluations"]))
    axes.set_title(which, loc="right", color=QUIET, fontsize=9)
    return float(y[-1])


def _dots(x: np.ndarray) -> str:
    """The marker of a curve: none, except for the few points of a very short run."""
    return "o" if len(x) < 5 else ""


def _column(lines: Lines, key: str) -> tuple[np.ndarray, np.ndarray]:
    """Steps and values, in the order of steps, without missing values."""
    pairs = sorted((line["step"], line[key]) for line in lines if line.get(key) is not None)
    return np.array([step for step, _ in pairs]), np.array([value for _, value in pairs], float)


def _place_labels(axes: Axes, labels: Sequence[tuple[float, str, str]]) -> None:
    """Write (y, text, colour) to the right of the axes, each at its height, or as close as it fits without overlap."""
    gap = 0.07  # minimum distance of labels relative to the height of the axes
    axes.autoscale_view(scalex=False)  # otherwise matplotlib does this when it draws
    to_axes = axes.transData + axes.transAxes.inverted()
    ordered = sorted((float(to_axes.transform((1.0, y))[1]), text, colour) for y, text, colour in labels)
    heights = [min(max(height, 0.0), 1.0 - gap * (len(ordered) - 1 - i)) for i, (height, _, _) in enumerate(ordered)]
    for below, above in pairwise(range(len(heights))):
        heights[above] = max(heights[above], heights[below] + gap)
    for height, (_, text, colour) in zip(heights, ordered, strict=True):
        axes.text(1.015, height, text, color=colour, fontsize=9, va="center", transform=axes.transAxes)
