"""The picture of `strategies`: loss against time, a panel for each workload and place."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from benchmarks.strategies.contenders import CONTENDERS

if TYPE_CHECKING:
    from benchmarks.strategies.report import Cell

COLUMNS = 2


def draw(cells: Sequence[Cell], path: Path) -> None:
    """A line for each contender, the median of its seeds, and a thin one for each run; those of DDP are black."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot
    from matplotlib.ticker import LogLocator, NullFormatter

    columns = min(COLUMNS, len(cells))
    rows = -(-len(cells) // columns)
    figure, panels = pyplot.subplots(
        rows, columns, figsize=(6.5 * columns, 4.2 * rows + 0.8), squeeze=False, layout="constrained"
    )
    colours = pyplot.get_cmap("tab20")
    styles = {
        name: {"color": "black", "linestyle": "-" if name == "DDP" else "--", "linewidth": 2.2}
        if name.startswith("DDP")
        else {"color": colours(number % 20), "linestyle": "-" if its.is_exact else (0, (5, 1)), "linewidth": 1.4}
        for number, (name, its) in enumerate(CONTENDERS.items())
    }
    shown = {}
    for axes, cell in zip(panels.flat, cells, strict=False):
        for name in cell.contenders:
            runs = cell.of(name)
            for run in runs:
                axes.plot(run.seconds, run.loss, **styles[name] | {"linewidth": 0.6, "alpha": 0.4})
            if runs:
                common = min(len(run.loss) for run in runs)  # ranks that do not wait may end one evaluation earlier
                seconds, loss = np.median([(run.seconds[:common], run.loss[:common]) for run in runs], axis=0)
                (shown[name],) = axes.plot(seconds, loss, marker=".", markersize=5, **styles[name])
        axes.axhline(cell.target, color="0.4", linewidth=0.8, linestyle=":")
        axes.set(
            title=f"{cell.workload}, {cell.place}",
            xscale="log",
            xlabel="seconds of training",
            ylabel="loss on held-out samples",
        )
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
        axes.xaxis.set_major_formatter("{x:g}")
        axes.xaxis.set_minor_formatter(NullFormatter())
        axes.grid(alpha=0.25, which="both")
    for axes in panels.flat[len(cells) :]:
        axes.set_axis_off()
    figure.legend(shown.values(), shown, loc="outside lower center", ncols=3 * columns, frameon=False, handlelength=3.5)
    figure.savefig(path, dpi=110)
    pyplot.close(figure)
