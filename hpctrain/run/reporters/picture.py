"""Pictures of a run, drawn by matplotlib if it is installed."""

from __future__ import annotations

import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from hpctrain.base.plotting import drawable, plain_matplotlib
from hpctrain.base.whole_file import whole_file

if TYPE_CHECKING:
    from matplotlib.figure import Figure

QUIET = "#6B6B6B"
"""The colour of secondary parts: axes and their labels."""
_LETTER = 0.095  # inches, in the title


def new_figure(width: float, height: float, title: str) -> Figure:
    """An empty figure; sizes are in inches. Raises ImportError without matplotlib."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), layout="constrained", facecolor="white")
    FigureCanvasAgg(figure)  # needs no display, and does not change the global state of pyplot
    lines = textwrap.fill(drawable(title), round(width / _LETTER))  # matplotlib's own wrapping takes $ for a formula
    figure.suptitle(lines, x=0.01, ha="left", fontsize=12, color="#333333")
    return figure


def write_picture(image: Path, draw: Callable[[], Figure | None], note: Callable[[str], None]) -> None:
    """Write the figure that `draw` returns, in one atomic step; nothing if it returns None.

    If matplotlib is missing or the picture cannot be written, `note` is called and nothing fails.
    """
    try:
        with plain_matplotlib():
            if (figure := draw()) is not None:
                with whole_file(image) as file:
                    figure.savefig(file, format="png", dpi=150)
    except ImportError:
        note(f'{image.name} was not drawn, because matplotlib is missing (pip install "hpctrain[report]")')
    except Exception as error:  # no error of matplotlib may end a run
        note(f"{image} was not drawn: {getattr(error, 'strerror', None) or repr(error)}")
