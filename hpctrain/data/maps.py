"""Draws a field as a map, for `preview` and `evaluate`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpctrain.base.plotting import drawable
from hpctrain.data.sample_view import NamedMap

_MASKED = "#D0D0D0"
_NUM_TICKS = 5


def map_inches(shape: Sequence[int]) -> tuple[float, float]:
    """The width and the height that a map needs with its title and its scale of colours."""
    return 3.8, float(np.clip(2.9 * shape[0] / shape[1], 1.0, 3.8)) + 0.7


def draw_map(axes: Any, field: NamedMap, limits: Sequence[float] | None = None, colours: str = "viridis") -> None:
    """`limits`: the values at the ends of the scale of colours."""
    axes.set(facecolor=_MASKED, xticks=[], yticks=[])
    for axis, (name, coordinates) in zip((axes.yaxis, axes.xaxis), field.axes, strict=False):
        places = np.unique(np.linspace(0, len(coordinates) - 1, _NUM_TICKS).round().astype(int))
        labels = [f"{value:.4g}" if isinstance(value, float) else str(value) for value in coordinates[places].tolist()]
        axis.set_ticks(places, [*map(drawable, labels)], fontsize=8)
        axis.set_label_text(drawable(name), fontsize=8)
    axes.set_title(drawable(field.name), loc="left", fontsize=10)
    image = axes.imshow(field.values, cmap=colours, clim=limits, aspect="auto", interpolation="nearest")
    axes.figure.colorbar(image, ax=axes, label=drawable(field.units), pad=0.02, aspect=14)
