"""The pictures of `evaluate`: curves of the error by lead, and maps of one forecast."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from hpctrain.base.plotting import drawable
from hpctrain.data.maps import draw_map, map_inches
from hpctrain.data.sample_view import NamedMap
from hpctrain.fields.schema import TARGET, FieldSchema
from hpctrain.fields.scores import FORECASTS, FieldScores
from hpctrain.run.reporters.picture import QUIET, new_figure

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_MOST_VARIABLES = 12
_STYLES = ("#0072B2", "-", "o"), ("#D55E00", "--", "s"), (QUIET, ":", ""), ("#009E73", "-.", ""), ("#CC79A7", "--", "^")


def named_map(schema: FieldSchema, name: str, values: np.ndarray, units: str) -> NamedMap:
    """A field with the coordinates of its grid, where these are along one dimension."""
    axes: list[tuple[str, np.ndarray]] = []
    for dim, size in schema.grid.items():
        coordinates = np.asarray(schema.coordinates[dim][1]) if dim in schema.coordinates else np.arange(size)
        axes.append((dim, coordinates if axes else _north_up(schema, coordinates)))
    return NamedMap(name, _north_up(schema, values), units, axes)


def _north_up(schema: FieldSchema, values: np.ndarray) -> np.ndarray:
    """A field with its rows from the top of a picture: the largest latitude or coordinate first."""
    rows = schema.latitude or next(iter(schema.grid))
    if rows in schema.coordinates and not isinstance(schema.coordinates[rows][1], list):
        coordinates = np.nan_to_num(schema.on_grid(rows))
        if coordinates[0].mean() > coordinates[-1].mean():
            return values
    return values[::-1]


def draw_curves(scores: FieldScores, title: str) -> Figure:
    """A panel for each variable."""
    variables = scores.variables()[:_MOST_VARIABLES]
    num_columns = min(len(variables), 3)
    num_rows = math.ceil(len(variables) / num_columns)
    figure = new_figure(max(3.8 * num_columns, 6), 2.9 * num_rows + 0.8, title)
    for number, variable in enumerate(variables, 1):
        axes = figure.add_subplot(num_rows, num_columns, number)
        for (key, name), (colour, line, marker) in zip(FORECASTS.items(), _STYLES, strict=True):
            if key in variable.by_key:
                axes.plot(scores.leads, variable.by_key[key], color=colour, ls=line, marker=marker, ms=4, label=name)
        axes.set_title(drawable(variable.title), loc="left", fontsize=10)
        axes.set(xlabel=drawable(f"lead, in steps of {scores.trained.schema.step.in_words()}"), ylim=(0, None))
        axes.locator_params(axis="x", integer=True, min_n_ticks=1)
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
    return figure


def draw_maps(schema: FieldSchema, truth: np.ndarray, forecast: np.ndarray, title: str) -> Figure:
    """Truth, forecast and error at the first level of each variable. The arrays are (channels, height, width)."""
    variables = [*schema.channels(TARGET)][:_MOST_VARIABLES]
    names = schema.channel_names(TARGET)
    width, height = map_inches(schema.shape)
    figure = new_figure(3 * width, len(variables) * height + 0.5, title)
    for row, (variable, channels) in zip(figure.subplots(len(variables), 3, squeeze=False), variables, strict=True):
        name = names[channels.start]
        true, predicted = truth[channels.start], forecast[channels.start]
        error = predicted - true
        shown = np.stack([true, predicted])
        shown = shown[np.isfinite(shown)]
        limits = (shown.min(), shown.max()) if shown.size else None
        largest = np.abs(np.nan_to_num(error)).max() or 1.0
        draw_map(row[0], named_map(schema, f"{name}: truth", true, variable.units), limits)
        draw_map(row[1], named_map(schema, "forecast", predicted, variable.units), limits)
        draw_map(row[2], named_map(schema, "forecast - truth", error, variable.units), (-largest, largest), "RdBu_r")
    return figure
