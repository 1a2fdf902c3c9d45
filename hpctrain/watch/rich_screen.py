"""Screen of the live view: status, curves, step time by section, ranks, notes and errors."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence

from rich.text import Text

from hpctrain.base import formatting
from hpctrain.base.printable import one_line
from hpctrain.run.reporters.metric_curves import MetricCurves, metric_curves
from hpctrain.run.reporters.reporter import UNDIVIDED
from hpctrain.run_dir.restarts import describe_restarts
from hpctrain.watch.braille import Curve, Scale, draw, fitting_scale
from hpctrain.watch.rank_states import RankState, stragglers, verdict
from hpctrain.watch.snapshot import RunSnapshot

_STATUS_STYLES = {
    "completed": "bold green",
    "running": "bold cyan",
    "not begun": "bold",
    "preempted": "bold yellow",
    "restarting": "bold yellow",
}
_CURVE_STYLES = {"train": "cyan", "test": "yellow", "logged": "green"}
_SECTION_STYLES = {
    "compute": "blue",
    "communication": "dark_orange",
    "optimizer": "green",
    "data": "magenta",
    "other": "bright_black",
}
_QUIET = "bright_black"
# for a terminal without Unicode: all patterns of braille but the empty one, and the other drawing characters
_ASCII = dict.fromkeys(range(0x2801, 0x2900), ord("*")) | str.maketrans("\u2800━─│█■…", " =-|##~")
_LEAST_CHART, _MOST_CHART = 5, 16  # rows of a chart, its heading and axis included
_CHART_WIDTH = 36  # columns for each chart, if there are more than two
_MOST_LINES_OF_VALUES = 3


def lines(snapshot: RunSnapshot, width: int, height: int, encoding: str = "utf-8") -> list[Text]:
    """The whole screen: at most `height` lines of at most `width` characters that `encoding` has.

    The curves fill the remaining space.
    """
    metrics, num_charts = [*metric_curves(snapshot.lines).values()], max(2, width // _CHART_WIDTH)
    meaning = "train: the batch of the last logged step; test: the last evaluation" * bool(snapshot.steps and metrics)
    head = [*_header(snapshot, width), Text(meaning, _QUIET)]
    time_lines = [*_newest_values(metrics[num_charts:], width), *_speed(snapshot), *_sections(snapshot, width)]
    notices = [*_restarts(snapshot), *_notices(snapshot)]
    room = height - len(head) - len(time_lines) - len(notices) - _LEAST_CHART - 2
    ranks = _ranks(snapshot, max(room, 1))
    left = height - len(head) - len(time_lines) - len(notices) - len(ranks)
    charts = _charts(snapshot, metrics[:num_charts], width, min(left - (left > 12), _MOST_CHART))
    gap = [Text()] if charts and left - len(charts) > 0 else []
    screen = [*head, *charts, *gap, *time_lines, *ranks, *notices]
    for line in screen:
        if encoding.startswith("utf"):
            line.truncate(width, overflow="ellipsis")
        else:
            line.plain = line.plain.translate(_ASCII).encode(encoding, "backslashreplace").decode(encoding)
            line.truncate(width, overflow="crop")
    return screen[:height]


def headline(snapshot: RunSnapshot) -> str:
    """Name, status and progress of the run in one line."""
    info = snapshot.info
    name = info.name if info else snapshot.run_dir.path.name
    parts = [name, _status(snapshot)]
    if info:
        total = info.total_steps
        parts.append(f"step {snapshot.step:,}" + (f"/{total:,} ({snapshot.step / total:.0%})" if total else ""))
        parts += [f"epoch {snapshot.epoch}/{info.epochs}"] if info.epochs else []
    if snapshot.exit_code is None and snapshot.seconds_left is not None:
        parts.append(f"{formatting.duration(snapshot.seconds_left)} left")
    if snapshot.history and snapshot.history.restarts:
        parts.append(formatting.count(len(snapshot.history.restarts), "restart"))
    return one_line("  ".join(parts))


def _status(snapshot: RunSnapshot) -> str:
    if snapshot.status == "silent":
        return f"silent for {formatting.duration(snapshot.now - snapshot.heard)}"
    return snapshot.status


def _header(snapshot: RunSnapshot, width: int) -> list[Text]:
    title = Text(headline(snapshot))
    title.stylize("bold", 0, len(title.plain.partition("  ")[0]))
    title.highlight_words([_status(snapshot)], style=_STATUS_STYLES.get(snapshot.status, "bold red"))
    found = [title]
    if snapshot.info:
        info = snapshot.info
        if info.total_steps:
            done = min(round(width * snapshot.step / info.total_steps), width)
            found.append(Text("━" * done, "cyan").append("─" * (width - done), _QUIET))
        where = f"{formatting.count(info.world_size, 'rank')} on {formatting.count(info.num_nodes, 'node')}"
        facts = [", ".join(filter(None, [where, info.strategy])), info.model, info.device, info.launcher]
        found.append(_text("; ".join(filter(None, facts)), _QUIET))
    found.append(_text(str(snapshot.run_dir.path), _QUIET))
    return found


def _charts(snapshot: RunSnapshot, metrics: Sequence[MetricCurves], width: int, height: int) -> list[Text]:
    """The metrics side by side."""
    if height < _LEAST_CHART - 1 or not metrics:
        return []
    each = (width - 3 * (len(metrics) - 1)) // len(metrics)
    end = max(1, *(line["step"] for line in snapshot.lines))
    columns = []
    for metric in metrics:
        curves = [Curve(source, points) for source, points in metric.points.items()]
        scale = float if metric.title.endswith("%") else fitting_scale(curves)
        columns.append(_chart(one_line(metric.title), curves, scale, end, each, height))
    gap = Text("   ")
    return [gap.join(row) for row in zip(*columns, strict=True)]


def _newest_values(metrics: Sequence[MetricCurves], width: int) -> list[Text]:
    """Of the metrics that have no chart, in a few lines."""
    found: list[Text] = []
    for metric in metrics:
        curves = [Curve(source, points) for source, points in metric.points.items()]
        entry = _heading(one_line(metric.title), curves, width)
        if found and found[-1].cell_len + 4 + entry.cell_len <= width:
            found[-1].append("    ").append(entry)
        else:
            found.append(entry)
    return found[:_MOST_LINES_OF_VALUES]


def _chart(title: str, curves: Sequence[Curve], scale: Scale, end: int, width: int, height: int) -> list[Text]:
    """Heading with the newest values, the curves with the scale on the left, and the axis: `height` lines."""
    labels = 9
    picture = draw(curves, end, max(width - labels, 1), height - 2, scale)
    found = [_heading(title, curves, width)]
    marks = {0: _number(picture.high), height - 3: _number(picture.low)}
    for place, row in enumerate(picture.rows):
        line = Text(f"{marks.get(place, ''):>{labels - 2}} │", _QUIET)
        for character, owner in row:
            line.append(character, _CURVE_STYLES[curves[owner].name] if owner >= 0 else "")
        found.append(line)
    ends = f"step {end:,}"
    name = "log scale" if scale is math.log else ""
    found.append(Text(f"{'':{labels}}{name:<{max(width - labels - len(ends), 0)}}{ends}", _QUIET))
    for line in found:
        line.truncate(width, overflow="ellipsis", pad=True)
    return found


def _heading(title: str, curves: Sequence[Curve], width: int) -> Text:
    """The title and the newest values; names of the curves are omitted if there is no room."""
    newest = [(curve.name, _number(curve.points[-1][1]), _CURVE_STYLES[curve.name]) for curve in curves]
    named, short = Text().append(title, "bold"), Text().append(title, "bold")
    for name, number, style in newest:
        named.append(f"  {name} {number}", style)
        short.append(f"  {number}", style)
    return named if len(named) <= width else short


def _number(value: float) -> str:
    """With as many digits as needed to see changes."""
    if not math.isfinite(value):
        return f"{value}"
    return f"{value:.1f}" if 10 <= abs(value) < 1e5 else f"{value:.3g}"


def _text(text: str, style: str) -> Text:
    """A line with words from the files of the run."""
    return Text(one_line(text), style)


def _labelled(label: str, style: str, text: str) -> Text:
    """A line with a label."""
    return Text().append(f"{label:<6} ", style).append(one_line(text.replace("\n", " ")))


def _speed(snapshot: RunSnapshot) -> list[Text]:
    if not snapshot.steps:
        return []
    newest = snapshot.steps[-1]
    rate = newest["samples_per_second"]  # a script without a loader has none
    parts = [f"{formatting.rate(rate)} samples/s"] if rate else []
    if isinstance(tokens := newest.get("real_tokens_per_second"), float):
        parts.insert(0, f"{formatting.rate(tokens)} tokens/s")
    parts.append(f"{formatting.duration(sum(snapshot.seconds.values()))} a step")
    if newest.get("learning_rate") is not None:
        parts.append(f"learning rate {newest['learning_rate']:.3g}")
    if newest.get("bytes_sent"):
        parts.append(f"rank 0 has sent {formatting.size(newest['bytes_sent'])}")
    return [_labelled("speed", "bold", "  ".join(parts))]


def _sections(snapshot: RunSnapshot, width: int) -> list[Text]:
    """The time of a step by section: a bar, and its legend."""
    seconds = snapshot.seconds
    total = sum(seconds.values())
    if not total:
        return []
    if snapshot.is_adopted:
        return [_labelled("parts", "bold", UNDIVIDED)]
    bar, legend = Text(), Text()
    end = 0.0
    for name, value in seconds.items():
        style = _SECTION_STYLES.get(name, "")
        begin, end = end, end + value
        bar.append("█" * (round(width * end / total) - round(width * begin / total)), style)
        legend.append("■ ", style).append(f"{one_line(name)} {formatting.percent(value / total, 0)}  ")
    return [bar, legend]


def _ranks(snapshot: RunSnapshot, room: int) -> list[Text]:
    """The stragglers, then a line for each rank, stragglers first, as far as there is space."""
    if not snapshot.ranks or snapshot.is_adopted:  # flight records lack the calls of a script's own backend
        return []
    found = [_labelled("ranks", "bold", verdict(snapshot.ranks) or _balance(snapshot.ranks))]
    if snapshot.status not in ("running", "silent"):
        return found
    slow = stragglers(snapshot.ranks)
    ordered = [*slow, *(state for state in snapshot.ranks if state not in slow)]
    shown = ordered if len(ordered) <= room else ordered[: max(room - 1, 0)]
    hosts = max((len(state.host) for state in shown), default=0)
    for state in shown:
        style = "yellow" if state in slow else ""
        waiting = "" if state.waiting is None else formatting.percent(state.waiting, 0)
        found.append(
            _text(f"{state.rank:>5} {state.host:<{hosts}} waits {waiting:>4}  {_doing(snapshot, state)}", style)
        )
    if len(shown) < len(ordered) and room > 1:
        found.append(Text(f"      and {formatting.count(len(ordered) - len(shown), 'rank')} more", _QUIET))
    return found


def _balance(states: Sequence[RankState]) -> str:
    shares = sorted(state.waiting for state in states if state.waiting is not None)
    if not shares:
        return "too few calls to find stragglers"
    return f"wait {formatting.percent(shares[0], 0)} to {formatting.percent(shares[-1], 0)} of the time: no stragglers"


def _doing(snapshot: RunSnapshot, state: RankState) -> str:
    if state.ended:
        return "ended"
    if state.copied:
        age = formatting.duration(max(snapshot.now - state.copied, 0.0))
        return f"{age} ago in {state.doing.words if state.doing else 'no call'}"
    since = formatting.duration(max(snapshot.now - state.since, 0.0))
    return f"for {since} in {state.doing.words if state.doing else 'no call'}"


def _restarts(snapshot: RunSnapshot) -> list[Text]:
    """Their sum, and the newest ones."""
    history = snapshot.history
    if not history or not (totals := describe_restarts({**history.summary(), "goodput": snapshot.goodput})):
        return []
    found = [_labelled("so far" if snapshot.exit_code is None else "in all", "bold", totals)]
    for restart in history.restarts[-2:]:
        when = time.strftime("%H:%M:%S", time.localtime(restart.time))
        where = f"after step {restart.step:,}" if restart.step else "while starting"
        lost = f", {restart.lost_steps:,} lost" if restart.lost_steps else ""
        found.append(_labelled("failed", "yellow", f"{when} {where}{lost}: {restart.cause}"))
    return found


def _notices(snapshot: RunSnapshot) -> list[Text]:
    """The newest stall, the newest notes, and the error."""
    found = [_labelled("stall", "bold red", snapshot.stall)] if snapshot.stall else []
    if snapshot.warnings:
        found.append(_labelled("warning", "bold red", ", ".join(snapshot.warnings)))
    found += [_labelled("note", "yellow", note) for note in snapshot.notes[-2:]]
    summary = snapshot.summary or {}
    if "error" in summary:
        found.append(_labelled("error", "bold red", str(summary["error"])))
    if snapshot.status == "killed":
        found.append(Text("no rank writes here any more, and none has left a summary", "bold red"))
    if snapshot.status == "not begun":
        begun = f"it is starting; last sign of life at {time.strftime('%H:%M:%S', time.localtime(snapshot.heard))}"
        found.append(Text(begun if snapshot.heard else "waits for it to begin", _QUIET))
    return found
