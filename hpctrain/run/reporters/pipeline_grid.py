"""pipeline.png: when each stage of a pipeline computed which micro-batch, below the plan of its schedule."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from hpctrain.base.formatting import percent
from hpctrain.layout.schedules.instructions import Backward, BackwardInput, BackwardWeight, Forward, Pass
from hpctrain.layout.schedules.simulate import Interval, Timeline
from hpctrain.run.reporters.picture import QUIET, new_figure

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_KINDS: Mapping[type[Pass], tuple[str, str]] = {
    Forward: ("forward", "#3182BD"),
    Backward: ("backward", "#E0782F"),
    BackwardInput: ("input gradient", "#B5483A"),
    BackwardWeight: ("weight gradient", "#3FA37F"),
}
"""Name and colour of each kind of pass; the colours differ for any colour vision."""
_WAITING = "#ECECEC"
_WIDTH = 11.0  # inches
_DIGIT = 0.075  # inches
_HEIGHT = 0.86  # height of a pass in a row of height 1


def draw(planned: Timeline, measured: Timeline, title: str) -> Figure:
    """A figure of measured and planned times on the same scale. Raises ImportError without matplotlib."""
    from matplotlib.patches import Patch

    rows = min(0.36 * len(measured.stages), 10.0)  # inches
    figure = new_figure(_WIDTH, 1.5 + 2 * rows, title)
    end = 1e3 * max(planned.makespan, measured.makespan)
    for place, (timeline, words) in enumerate([(planned, "planned"), (measured, "measured")], start=1):
        axes = figure.add_subplot(2, 1, place)
        axes.set_title(f"{words}: stages wait {percent(timeline.bubble)} of the time", loc="left", fontsize=10.5)
        axes.set_xlim(0, end)
        axes.xaxis.set_major_formatter("{x:g} ms")
        _draw_grid(axes, timeline)
    passes = [each.instruction for stage in measured.stages for each in stage]
    patches = [Patch(color=colour, label=name) for kind, (name, colour) in _KINDS.items() if kind in map(type, passes)]
    figure.axes[0].legend(
        handles=[*patches, Patch(color=_WAITING, label="waiting")],
        loc="lower right",
        bbox_to_anchor=(1.0, 1.0),
        ncols=len(patches) + 1,
        frameon=False,
        fontsize=9,
        handlelength=1.0,
        borderaxespad=0.2,
    )
    if len({its.chunk for its in passes}) > len(measured.stages):
        axes.set_xlabel("lighter: later chunks of a stage", color=QUIET, fontsize=9, loc="left")
    return figure


def _draw_grid(axes: Axes, timeline: Timeline) -> None:
    """A row for each stage, the first one on top."""
    num_stages = len(timeline.stages)
    axes.barh(range(num_stages), 1e3 * timeline.makespan, height=_HEIGHT, color=_WAITING)
    for stage, intervals in enumerate(timeline.stages):
        _draw_stage(axes, stage, intervals)
    axes.set_ylim(num_stages - 0.5, -0.5)
    axes.set_yticks(range(num_stages), [f"stage {stage}" for stage in range(num_stages)])
    axes.spines[:].set_visible(False)
    axes.tick_params(colors=QUIET, labelsize=9, length=0)


def _draw_stage(axes: Axes, stage: int, intervals: Sequence[Interval]) -> None:
    """The passes of a stage, with the numbers of their micro-batches if there is room."""
    from matplotlib.colors import to_rgb

    chunks = sorted({each.instruction.chunk for each in intervals})
    bars = [(1e3 * each.begin, 1e3 * (each.end - each.begin)) for each in intervals]
    lighter = [0.7 * chunks.index(each.instruction.chunk) / len(chunks) for each in intervals]
    colours = [
        tuple(part + share * (1 - part) for part in to_rgb(_KINDS[type(each.instruction)][1]))
        for each, share in zip(intervals, lighter, strict=True)
    ]
    axes.broken_barh(bars, (stage - _HEIGHT / 2, _HEIGHT), facecolors=colours, edgecolor="white", linewidth=0.6)
    scale = _WIDTH / axes.get_xlim()[1]
    for each, (begin, length), share in zip(intervals, bars, lighter, strict=True):
        number = str(each.instruction.micro_batch)
        if length * scale > _DIGIT * (1 + len(number)):
            axes.text(
                begin + length / 2,
                stage,
                number,
                color="#333333" if share > 0.3 else "white",
                fontsize=8,
                ha="center",
                va="center_baseline",
            )
